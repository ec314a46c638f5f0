"""The extension point behind `Reducer.over`.

Windows belong to datasets, of which the runner knows nothing. `jobrunner/__init__.py`, which assembles the public API
from both, sets `function_for`.
"""

# Every process imports this module, and `typing` is slow to import.
TYPE_CHECKING = False

if TYPE_CHECKING:
    from collections.abc import Callable

    from jobrunner.dataset.expressions.tree import WindowFunction

# Takes the class and the field of a reducer.
function_for: "Callable[[type, object], WindowFunction]"
