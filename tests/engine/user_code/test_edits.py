"""Every edit that changes a result changes the digest, and reaches a worker."""

import importlib
import os
import pickle
import subprocess
import sys
from types import ModuleType

import pytest

from dfl_unlearn.engine.user_code.transfer import packed, unpacked
from dfl_unlearn.errors import ResourceError
from dfl_unlearn.experiment.sweeps.user_code_digest import source_digest

IMPORTS = """
import argparse, collections, dataclasses, enum, functools, os, types, typing
import networkx as nx, numpy as np, pandas as pd, torch
"""
HELPER = """
CONFIG = {"width": 1}
RATE = 1
class Net:
    depth = 1
def rate(): return RATE
def small(): return 1
"""
# The function f computes a result. «old|new» is the edit; the file "helper" is HELPER.
EDITS = {
    "constant": "def f(): return «1|2»",
    "type of a constant": "def f(): return str(«1|1.0»)",
    "class made by a function": (
        "def make():\n class Net:\n  depth = «1|2»\n return Net\n"
        "NET = make()()\ndef f(): return NET.depth"
    ),
    "nested enum": (
        "class Outer:\n class Mode(enum.Enum):\n  A = «1|2»\n"
        "def f(): return Outer.Mode.A.value"
    ),
    "operator": "def f(x=3): return x «+|-» 1",
    "default": "def f(x=«1|2»): return x",
    "keyword default": "def f(*, x=«1|2»): return x",
    "global": "K = «1|2»\ndef f(): return K",
    "assigned to an item": "K = «1|2»\ndef f():\n x, i = [0], 0\n x[i] = K\n return x",
    "index of a target": (
        "K = «0|1»\ndef f():\n x = np.ones((1, 2))\n x[0, K] = 0\n return x"
    ),
    "chained comparison": "K = «1|5»\ndef f(x=3): return 0 < K < x",
    "dict that is updated": (
        "D = {'a': «1|2»}\ndef f():\n D.update(b=0)\n return D['a']"
    ),
    "list that grows": "L = [«1|2»]\ndef f():\n L.append(0)\n return L[0]",
    "rebound global": "N = «1|2»\ndef f():\n global N\n N = abs(N)\n return N",
    "closure": "def g(k): return lambda: k\nf = g(«1|2»)",
    "rebound closure": (
        "def g(k):\n def f():\n  nonlocal k\n  k = abs(k)\n  return k\n return f\n"
        "f = g(«1|2»)"
    ),
    "called function": "def g(): return «1|2»\ndef f(): return g()",
    "comprehension": "K = «1|2»\ndef f(): return list(K for _ in 'a')",
    "order of inner arguments": "def f(): return (lambda «a, b|b, a»: a - b)(1, 2)",
    "body of an inner class": "K = «1|2»\ndef f():\n class C: k = K\n return C.k",
    "caught error": (
        "def f():\n try:\n  try: return 1 / 0\n"
        "  except «KeyError|ArithmeticError»: return 1\n except Exception: return 2"
    ),
    "list or tuple": "I = «[0, 1]|(0, 1)»\ndef f(): return np.eye(2)[I]",
    "attribute of a function": "def f(): return f.k\nf.k = «1|2»",
    "attribute of a class": "class C: k = 1\nC.k = «1|2»\ndef f(): return C.k",
    "static method": (
        "class C:\n @staticmethod\n def g(): return «1|2»\ndef f(): return C.g()"
    ),
    "constructor": "class C:\n def __new__(cls): return «1|2»\ndef f(): return C()",
    "setter": (
        "class C:\n k = property(lambda s: s.v, lambda s, v: setattr(s, 'v', «v|-v»))\n"
        "def f():\n c = C(); c.k = 1\n return c.k"
    ),
    "slots": "class C: __slots__ = ('k',)\nc = C(); c.k = «1|2»\ndef f(): return c.k",
    "attribute beside fields": (
        "@dataclasses.dataclass\nclass C: a: int = 0\nc = C(); c.k = «1|2»\n"
        "def f(): return c.k"
    ),
    "method of a named tuple": (
        "class C(typing.NamedTuple):\n a: int\n def g(self): return «1|2»\nc = C(0)\n"
        "def f(): return c.g()"
    ),
    "enumeration": "class E(enum.Enum): A = «1|2»\ndef f(): return E.A.value",
    "default factory": (
        "D = collections.defaultdict(«int|list»)\ndef f(): return D.default_factory()"
    ),
    "partial": "g = functools.partial(pow, «2|3»)\ndef f(): return g(2)",
    "decorated function": (
        "@torch.no_grad()\ndef g(): return «1|2»\ndef f(): return g()"
    ),
    "arguments of a wrapper": (
        "g = torch.vmap(torch.sum, «0|1»)\ndef f(): return g(torch.ones(1, 2))"
    ),
    "built-in function": "g = torch.«sin|cos»\ndef f(): return g(torch.zeros(1))",
    "namesake in another library": (
        "from «scipy.special|torch.nn.functional» import softmax\n"
        "def f(): return type(softmax(torch.ones(1), 0)).__name__"
    ),
    "middle of a long array": (
        "A = argparse.Namespace(w=np.zeros(5000)); A.w[2500] = «1|2»\n"
        "def f(): return A.w.sum()"
    ),
    "seed of a generator": (
        "R = np.random.default_rng(«1|2»)\ndef f(): return R.bit_generator.state"
    ),
    "seed of torch": (
        "R = torch.Generator().manual_seed(«1|2»)\ndef f(): return R.initial_seed()"
    ),
    "edge of a graph": (
        "G = nx.path_graph(4); G.add_edge(0, «2|3»)\ndef f(): return list(G[0])"
    ),
    "columns of a frame": (
        "T = pd.DataFrame([[1, 2]], columns=list('«ab|ba»'))\n"
        "def f(): return T['a'].sum()"
    ),
    "weights of a teacher": (
        "T = torch.nn.Linear(1, 1, bias=False); T.weight.data.fill_(«1|2»)\n"
        "def f(): return T(torch.ones(1)).item()"
    ),
    "computed name": "K1 = «1|2»\ndef f(): return globals()['K' + '1']",
    "environment variable": (
        "os.environ['EDITED'] = '«1|2»'\ndef f(): return os.environ['EDITED']"
    ),
    "item of a module": (
        "import helper\nhelper.CONFIG['width'] = «1|2»\ndef f(): return helper.CONFIG"
    ),
    "global of a module": "import helper\nhelper.RATE = «1|2»\nf = helper.rate",
    "class of a module": (
        "import helper\nhelper.Net.depth = «1|2»\nN = helper.Net\n"
        "def f(): return N.depth"
    ),
    "module as an argument": (
        "import helper\nhelper.RATE = «1|2»\ndef g(m): return m.RATE\n"
        "def f(): return g(helper)"
    ),
    "computed member": (
        "import helper\nhelper.small = lambda: «1|2»\n"
        "def f(): return getattr(helper, 'SMALL'.lower())()"
    ),
    "import in a function": (
        "import helper as h\nh.RATE = «1|2»\ndef f():\n from helper import rate\n"
        " return rate()"
    ),
    "import by a computed name": (
        "import helper, importlib\nhelper.RATE = «1|2»\n"
        "def f(): return importlib.import_module('HELPER'.lower()).rate()"
    ),
    "state that functions share": (
        "import helper\ndef f():\n helper.RATE = «1|2»\n return helper.rate()"
    ),
}
WORKER = """
import pickle, sys
from dfl_unlearn.engine.user_code.transfer import unpacked
sent, results = pickle.load(sys.stdin.buffer), {}
for name, each in sent.items():
    sys.modules.pop("helper", None)
    results[name] = repr(unpacked(each, name)())
pickle.dump(results, sys.stdout.buffer)
"""


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Run a program as a new script, beside the file "helper"; return its function."""
    (tmp_path / "helper.py").write_text(HELPER)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("EDITED", "")

    def run(text):
        sys.modules.pop("helper", None)
        script = sys.modules["edited_script"] = ModuleType("edited_script")
        script.__file__ = str(tmp_path / "script.py")
        exec(IMPORTS + text, vars(script))
        return script.f

    yield run
    for name in ("helper", "edited_script"):
        sys.modules.pop(name, None)


def versions(name):
    head, edit, tail = EDITS[name].replace("»", "«").split("«")
    return [head + part + tail for part in edit.split("|")]


@pytest.mark.parametrize("name", EDITS)
def test_an_edit_changes_the_digest_and_a_comment_does_not(run, name):
    def digest_and_result(text):
        return source_digest(f := run(text)), repr(f())

    old, new = versions(name)
    before, after = digest_and_result(old), digest_and_result(new)

    assert before[1] != after[1]
    assert before[0] != after[0]
    assert (
        digest_and_result(
            "# a comment\n" * 300 + "UNUSED = 1\n" * ("computed name" not in name) + old
        )
        == before
    )


@pytest.mark.long
def test_a_worker_computes_what_the_script_holds(run, tmp_path):
    sent, expected = {}, {}
    for name in EDITS:
        sent[name] = packed(f := run(versions(name)[1]))
        expected[name] = repr(f())
    (tmp_path / "helper.py").write_text(HELPER.replace("return RATE", "return -RATE"))
    environment = os.environ | {"EDITED": "", "PYTHONDONTWRITEBYTECODE": "1"}
    found = subprocess.check_output(
        [sys.executable, "-c", WORKER],
        input=pickle.dumps(sent),
        cwd=tmp_path,
        env=environment,
    )
    assert pickle.loads(found) == expected


def test_a_file_counts_that_is_only_imported_by_name_when_the_code_runs(run, tmp_path):
    def digest(helper):
        (tmp_path / "helper.py").write_text(helper)
        return source_digest(run("def f(name): return __import__(name).rate()"))

    assert (
        digest(HELPER) == digest(f"# a comment{HELPER}") != digest(f"{HELPER}RATE = 2")
    )


def test_the_value_of_a_context_variable_counts(run):
    text = "from contextvars import *\nV = ContextVar('', default={})\nf = lambda: V"
    assert source_digest(run(text.format(1))) != source_digest(run(text.format(2)))


def test_a_module_that_cannot_be_sent_is_imported_and_compared(run, tmp_path):
    locked = "import threading\nLOCK = threading.Lock()\nRATE = 1\n"
    (tmp_path / "helper.py").write_text(f"{locked}def f():\n with LOCK: return RATE")
    importlib.invalidate_caches()
    same = packed(run("from helper import f"))
    other = packed(run("import helper\nhelper.RATE = 2\nf = helper.f"))
    del sys.modules["helper"]

    assert unpacked(same, "model f")() == 1
    with pytest.raises(ResourceError, match="model f: must have the script's code"):
        unpacked(other, "model f")
