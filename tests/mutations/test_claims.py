"""The tests that hold certificates up fail where a fault they are for is planted."""

import pytest
from mutations.claims import FAULTS

pytestmark = pytest.mark.usefixtures("short_walks")


@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
def test_a_planted_fault_makes_its_test_fail(fault):
    with fault.plant(), pytest.raises(AssertionError):
        fault.test()
    fault.test()  # the right code passes, and the switch leaves nothing behind
