"""The idempotency key of a job, which users call `job_id`. Each run of the job also has its own `JobId`."""

import msgspec

from jobrunner.support.format_versions import FirstFormat

KEY_CHARS_MAX = 200


class JobKey(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The text of a key, and digests of the job that distinguish a repeat from an accidental reuse of the key."""

    text: str
    inputs: str  # A digest of the input paths as written, not of the files' contents.
    params: str  # A digest of the parameters.
    code: str  # A digest of the code.
    format_version: FirstFormat = 1  # Digests of another format cannot be compared with these.

    def is_repeat_of(self, other: "JobKey | None") -> bool:
        """Return whether both keys have the same text, inputs and parameters. The code may differ."""
        if other is None:
            return False
        return (self.text, self.inputs, self.params) == (other.text, other.inputs, other.params)


def text_of(key: JobKey | None) -> str | None:
    if key is None:
        return None
    return key.text


def is_same_key(first: JobKey | None, second: JobKey | None) -> bool:
    """Return whether two jobs have the same key, so that only one of them may commit to an output."""
    return first is not None and first.text == text_of(second)
