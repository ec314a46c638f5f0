"""Rejection of Ray references in a job. They can be pickled, but work only in Ray's own processes."""

from jobrunner.support.errors import SpecError

_REMEDIES = {
    "ObjectRef": "call ray.get() first, and use the value",
    "ActorHandle": "pass a class instead, which loads its state in setup_slot()",
}


def refuse_ray_object(value: object) -> None:
    """Raise SpecError for an ObjectRef or the handle of an actor."""
    value_type = type(value)
    if value_type.__name__ in _REMEDIES and value_type.__module__.partition(".")[0] == "ray":
        remedy = _REMEDIES[value_type.__name__]
        raise SpecError(f"the job holds a Ray {value_type.__name__}, but its tasks are not connected to Ray: {remedy}")
