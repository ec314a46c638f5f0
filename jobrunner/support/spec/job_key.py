"""The idempotency key of a job, which users call `job_id`. Each run of the job also has its own `JobId`."""

import re

import msgspec

from jobrunner.support.format_versions import FirstFormat

KEY_CHARS_MAX = 200

# Masters accept 64 characters in `JobKey.code`.
_CODE_CHARS = 16
WORK_DIGEST_CHARS = 10
_CODE_WITH_WORK = re.compile(r"\w+ (\w+) (\w+) ([0-9]+) ([0-9]+)")


class Work(msgspec.Struct, frozen=True):
    """What a job reads, beyond its paths."""

    selection: str  # A `selection_digest` of the items, the filters and the pinned versions of tables.
    files: str  # A digest of the versions of the input files and tables, except incremental ones.
    file_count: int
    newest_ms: int  # The latest modification time of those files, or 0.

    def difference_from(self, earlier: "Work") -> str:
        """Describe how the work differs from an earlier one, or return "". Files may have been deleted since."""
        # Release 0.2.0 stored no digest of bound values.
        plain, has_bound_values, _ = self.selection.partition("_")
        is_as_before = has_bound_values and "_" not in earlier.selection and earlier.selection.startswith(plain)
        if self.selection != earlier.selection and not is_as_before:
            return "other items, filter expressions or values, or table versions"
        are_some_gone = self.file_count < earlier.file_count and self.newest_ms <= earlier.newest_ms
        if self.files != earlier.files and not are_some_gone:
            return "other versions of the input files or tables"
        return ""


class JobKey(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The text of a key, and digests of the job that distinguish a repeat from an accidental reuse of the key."""

    text: str
    inputs: str  # A digest of the input paths as written, not of the files' contents.
    params: str  # A digest of the parameters.
    code: str  # A digest of the code, and then the `Work`. Earlier releases would refuse a field of its own.
    format_version: FirstFormat = 1  # Digests of another format cannot be compared with these.

    @property
    def code_digest(self) -> str:
        return self.code[:_CODE_CHARS]

    @property
    def work(self) -> Work | None:
        """None before the submission has looked at the input, and in the keys of release 0.1.0."""
        match = _CODE_WITH_WORK.fullmatch(self.code)
        return Work(match[1], match[2], int(match[3]), int(match[4])) if match else None

    def with_work(self, work: Work) -> "JobKey":
        code = f"{self.code_digest} {work.selection} {work.files} {work.file_count} {work.newest_ms}"
        return msgspec.structs.replace(self, code=code)

    def other_work_than(self, earlier: "JobKey") -> str:
        """Describe how the work of two keys differs, or return "" if it is the same or unknown."""
        return self.work.difference_from(earlier.work) if self.work and earlier.work else ""

    def is_repeat_of(self, other: "JobKey | None") -> bool:
        """Return whether this key has the text, inputs, parameters and work of an earlier one. The code may differ."""
        if other is None or self.other_work_than(other):
            return False
        return (self.text, self.inputs, self.params) == (other.text, other.inputs, other.params)


def selection_digest(plain: str, with_bound_values: str) -> str:
    """Combine two hexadecimal digests of a selection: without the values that filter functions bind, and with them."""
    if plain == with_bound_values:
        return plain[:WORK_DIGEST_CHARS]
    return f"{plain[:6]}_{with_bound_values[:7]}"


def text_of(key: JobKey | None) -> str | None:
    if key is None:
        return None
    return key.text


def is_same_key(first: JobKey | None, second: JobKey | None) -> bool:
    """Return whether two jobs have the same key, so that only one of them may commit to an output."""
    return first is not None and first.text == text_of(second)
