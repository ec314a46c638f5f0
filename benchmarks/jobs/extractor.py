"""The function of the extraction benchmark. Like a script, this module imports its library at the top."""

import trafilatura


def text_of(html: str) -> str:
    """Call trafilatura as datatrove does."""
    return trafilatura.extract(html, favor_precision=True, include_comments=False, deduplicate=False) or ""


def extract(page: dict[str, str]) -> list[dict[str, str]]:
    text = text_of(page["text"])
    return [{"id": page["id"], "text": text}] if text else []
