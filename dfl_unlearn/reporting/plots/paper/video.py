"""Encoding of frames as a GIF (with Pillow) or an MP4 (with ffmpeg).

A GIF has 256 colours. All frames share one palette, half of it sampled from the
influence colour map, so colours are consistent across frames and do not flicker.
"""

import io
import shutil
import subprocess
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path

import numpy as np
from matplotlib import rcParams
from matplotlib.colors import LinearSegmentedColormap, to_rgb
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn.errors import DependencyError
from dfl_unlearn.reporting.scales.colours import INFLUENCE, INK

_TICK = 20  # milliseconds per MP4 frame; an image is repeated to fill its duration
_MOST_ACCENTS = 16
_OPACITIES = (1.0, 0.7, 0.4, 0.14)


def encode_gif(
    pictures: Iterable[NDArray[np.uint8]],
    times: Sequence[int],
    accents: Sequence[str] = (),
) -> bytes:
    """Encode ``(H, W, 3)`` images as a looping GIF; ``times`` are in milliseconds.

    ``accents`` are colours that the images have besides those of influence.
    """
    from PIL import Image

    colours, frames = _palette(accents), []
    nearest = _PaletteQuantizer(colours)
    for picture in pictures:
        frame = Image.fromarray(nearest(picture))
        frame.putpalette(colours.tobytes())
        frames.append(frame)
    buffer = io.BytesIO()
    frames[0].save(
        buffer,
        format="GIF",
        save_all=True,
        append_images=frames[1:],
        duration=list(times),
        loop=0,
        optimize=False,
    )
    return buffer.getvalue()


def find_ffmpeg() -> str:
    """Return the path of ffmpeg, looked up as Matplotlib does."""
    name = str(rcParams["animation.ffmpeg_path"])
    if (program := shutil.which(name)) is None:
        raise DependencyError(
            "path: an .mp4 needs the program ffmpeg, got no "
            f"{validate.safe_repr(name)} on the PATH; install it (apt install ffmpeg, "
            "brew install ffmpeg or conda install -c conda-forge ffmpeg), or write a "
            ".gif instead"
        )
    return program


def encode_mp4(pictures: Iterable[NDArray[np.uint8]], times: Sequence[int]) -> bytes:
    """Encode images like ``encode_gif``, but as H.264; H and W must be even."""
    rest = iter(pictures)
    first = next(rest)
    options = (
        f"-loglevel error -f rawvideo -pix_fmt rgb24 -framerate {1000 // _TICK} "
        f"-video_size {first.shape[1]}x{first.shape[0]} -i pipe:0 -c:v h264 "
        "-pix_fmt yuv420p -colorspace smpte170m -threads 1 -movflags +faststart"
    )
    repeats = np.diff(np.cumsum(times) // _TICK, prepend=0)
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile() as log:
        film = Path(folder) / "film.mp4"
        command = [find_ffmpeg(), *options.split(), str(film)]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=log)
        with suppress(BrokenPipeError), process:  # ffmpeg's own message is more useful
            assert process.stdin is not None
            for picture, count in zip(chain([first], rest), repeats, strict=True):
                process.stdin.writelines([picture.tobytes()] * count)
        if process.wait() or not film.is_file():
            log.seek(0)
            said = log.read().decode(errors="replace").strip()
            raise DependencyError(
                "path: an .mp4 needs an ffmpeg that writes H.264, got exit code "
                f"{process.returncode} and {validate.safe_repr(said)}; install a build "
                "with libx264, or write a .gif"
            )
        return film.read_bytes()


def _palette(accents: Sequence[str] = ()) -> NDArray[np.uint8]:
    """Return 256 colours: white, the influence colour map, greys and the accents.

    The colour map and the accents are also included blended with white, for
    anti-aliased text and lines.
    """
    shades = [
        1 - opacity * (1 - np.array(to_rgb(colour)))
        for colour in list(dict.fromkeys(accents))[:_MOST_ACCENTS]
        for opacity in _OPACITIES
    ]
    scale = np.vstack([INFLUENCE(np.linspace(0, 1, 144 - len(shades)))[:, :3], *shades])
    pale = 0.5 + INFLUENCE(np.linspace(0.3, 1, 47))[:, :3] / 2
    greys = LinearSegmentedColormap.from_list("greys", ["white", INK])
    colours = np.concatenate([greys(np.linspace(0, 1, 65))[:, :3], scale, pale])
    return np.asarray(np.round(255 * colours), dtype=np.uint8)


class _PaletteQuantizer:
    """Exact nearest-colour lookup; Pillow's own is approximate."""

    def __init__(self, colours: NDArray[np.uint8]) -> None:
        self._colours = colours.astype(np.int32)
        # Frames use few of the 2**24 colours, so lookups are cached.
        self._known = np.full(2**24, -1, dtype=np.int16)

    def __call__(self, picture: NDArray[np.uint8]) -> NDArray[np.uint8]:
        """Return indices into the colours, ``(H, W)``, for pixels ``(H, W, 3)``."""
        red, green, blue = (picture[..., k].astype(np.int32) for k in range(3))
        packed = red << 16 | green << 8 | blue
        new = np.unique(packed[self._known[packed] < 0])
        for part in np.array_split(new, len(new) // 4096 + 1):
            each = (part[:, None] >> np.array([16, 8, 0], dtype=np.int32)) & 255
            apart = ((each[:, None] - self._colours) ** 2).sum(axis=2)
            self._known[part] = apart.argmin(axis=1)
        indices: NDArray[np.uint8] = self._known[packed].astype(np.uint8)
        return indices
