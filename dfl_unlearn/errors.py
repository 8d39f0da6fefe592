"""All exceptions of the package, with their exit codes.

Messages have the form ``<argument or file: key>: <requirement>, got <value>;
<remedy>``. The command line prints the message without a traceback and exits with the
class's ``exit_code``.
"""

from typing import Any, ClassVar


class DflUnlearnError(Exception):
    """Base class of all errors of the package; never raised directly.

    Attributes:
        outcomes: If this error ended a list of requests, the outcomes of the requests
            that completed before it.
    """

    exit_code: ClassVar[int] = 1
    outcomes: tuple[Any, ...] = ()


# --- arguments -----------------------------------------------------------------


class InvalidArgumentError(DflUnlearnError, ValueError):
    """An argument has an invalid value."""

    exit_code = 2


class InvalidTypeError(DflUnlearnError, TypeError):
    """An argument has the wrong type."""

    exit_code = 2


class InvalidHyperparameterError(InvalidArgumentError):
    """A hyperparameter of a protocol or trainer has an invalid value."""


class InvalidPrivacyParameterError(InvalidArgumentError):
    """An epsilon, delta or noise scale has an invalid value."""


class UnknownNameError(InvalidArgumentError):
    """A name is not in a registry."""


class UnknownPeerError(InvalidArgumentError):
    """A peer index is not in ``0 .. N-1``."""


class InvalidForgetSetError(InvalidArgumentError):
    """A forget set is empty, or has duplicate, unknown or too many items."""


# --- topology, data, models ----------------------------------------------------


class TopologyError(DflUnlearnError, ValueError):
    """A graph is not a valid communication topology."""

    exit_code = 2


class DisconnectedGraphError(TopologyError):
    """A graph has more than one connected component."""


class InvalidMixingMatrixError(TopologyError):
    """A mixing matrix is negative, not stochastic, uses non-edges, or does not mix."""


class DataError(DflUnlearnError, ValueError):
    """The data contain NaN or an invalid label, or leave a peer without samples."""

    exit_code = 2


class UnsupportedModelError(DflUnlearnError, TypeError):
    """A module has state shared between samples, or randomness that is not keyed."""

    exit_code = 2


class UnsupportedRequestError(DflUnlearnError, ValueError):
    """A method does not support this kind of request, trainer or model."""

    exit_code = 2


class AppError(DflUnlearnError):
    """A Flower app failed; its exception, if any, is the ``__cause__``."""

    exit_code = 2


class MissingNeedError(DflUnlearnError):
    """A requirement of a protocol is not met; raised before any computation."""

    exit_code = 2


class MissingRecordError(MissingNeedError):
    """Training did not record something that a protocol needs."""


class MissingInputError(MissingNeedError):
    """An input that a function needs was not given."""


# --- files and configuration ---------------------------------------------------


class ConfigError(DflUnlearnError, ValueError):
    """A configuration has an unknown key, a wrong type or a value out of range."""

    exit_code = 2


class InputFileError(DflUnlearnError, OSError):
    """A file is missing, unreadable, a directory, or not UTF-8."""

    exit_code = 2


class ConfigMismatchError(DflUnlearnError):
    """A run is resumed with settings that differ from its original ones."""

    exit_code = 2


class DataMismatchError(DflUnlearnError):
    """A run is resumed with data that differ from its training data."""

    exit_code = 2


class MissingDataError(InputFileError):
    """A dataset's files were not found."""


class InputTooLargeError(InputFileError):
    """A file is larger than the limit for its kind."""


class UnsupportedFormatError(InputFileError):
    """A file type is not supported."""


class UnsafeFormatError(InputFileError):
    """A file may contain code or a decompression bomb, or a link is unsafe."""


class DependencyError(DflUnlearnError, ImportError):
    """A library cannot be imported."""

    exit_code = 2


class RayVersionError(DependencyError):
    """The installed Ray is too old to be run safely."""


class TorchvisionBuildError(DependencyError):
    """torchvision's compiled part does not match the installed torch."""


# --- numbers -------------------------------------------------------------------


class NumericalError(DflUnlearnError, ArithmeticError):
    """A state, bound, noise value or curve is NaN or infinite."""

    exit_code = 2


class NonPositiveCurvatureError(NumericalError):
    """A solver encountered a direction with v'Hv <= 0."""


class SolverDivergedError(NumericalError):
    """A series diverges because its scale or damping is too small."""


class SolverNotConvergedError(NumericalError):
    """A solver's residual is above its tolerance at the iteration limit."""


class ReconstructionError(NumericalError):
    """A training step cannot be inverted: it is too large, or a residual remains."""


# --- refusals ------------------------------------------------------------------


class RefusedError(DflUnlearnError):
    """Base class for refused operations: nothing was sent and no value is printed."""

    exit_code = 4


class PrivacyBudgetExceededError(RefusedError):
    """A release would exceed the privacy budget."""


class ResidualExceedsCapError(RefusedError):
    """A measured residual exceeds its public bound.

    The message contains no measured value, since those depend on the forget set.

    Attributes:
        evidence: The measured values, intended only for the data's owner; "" if the
            refusal follows from public values.
    """

    def __init__(self, message: str, *, evidence: str = "") -> None:
        """Store the message and, separately, the private evidence."""
        super().__init__(message)
        self.evidence = evidence


class SensitivityUnprovenError(RefusedError):
    """A claimed sensitivity bound cannot be derived."""


class StaleModelError(RefusedError):
    """A peer would send a model that predates an executed forget request."""


class AdjacencyMismatchError(RefusedError):
    """Privacy curves with different neighbouring relations were combined."""


class GroupPrivacyError(RefusedError):
    """Group privacy was requested for a curve that is not Gaussian-like."""


class UnsupportedMechanismError(RefusedError):
    """The accountant does not support the mechanism."""


class RequestRateError(RefusedError):
    """An owner requests more deletions at once than screening allows."""


class InsecureRayError(RefusedError):
    """Ray listens on an address that other machines can reach."""


class ResumeWouldUndoUnlearningError(RefusedError):
    """The only states left to resume from predate a committed forget request."""


class InsecureNoiseError(RefusedError):
    """A model with simulated noise would be exported as secure."""


# --- resources and stored state --------------------------------------------------


class ResourceError(DflUnlearnError):
    """Memory, peers, edges or parameters would exceed a limit."""

    exit_code = 5


class StoreWriteError(ResourceError):
    """A file could not be written."""


class RunLockedError(ResourceError):
    """Another process is using the run folder."""


class CorruptStateError(DflUnlearnError):
    """Base class for errors caused by damaged stored state."""

    exit_code = 6


class NoValidCheckpointError(CorruptStateError):
    """Checkpoints exist, but none of them passes verification."""


class StoreCorruptError(CorruptStateError):
    """A results, state or manifest file is damaged."""


class LedgerCorruptError(CorruptStateError):
    """The ledger's hash chain is broken."""


class LedgerFormatError(CorruptStateError):
    """A ledger line has a value that the format does not allow."""


class ReplayDivergedError(CorruptStateError):
    """A replay of training ends in a different state than the original run."""


class NoiseStreamChangedError(CorruptStateError):
    """The keyed noise generator's output has changed since the run was created."""


# --- comparisons -----------------------------------------------------------------


class ProtocolCrashError(DflUnlearnError, RuntimeError):
    """A protocol crashed in ``compare`` or ``benchmark``; the others have finished.

    Attributes:
        result: What the call would have returned, with the results of the others.
    """

    result: Any = None


# --- the engine ------------------------------------------------------------------


class StalledError(DflUnlearnError):
    """No worker finished its part of a round in time."""

    exit_code = 7


class StaleStateError(DflUnlearnError):
    """A worker lacks the requested state rows; the driver sends them again."""
