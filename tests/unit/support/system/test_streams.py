"""Redirecting the standard output of one thread."""

import threading

import pytest

from jobrunner.support.system.streams import printing_to_stderr


def test_other_threads_keep_standard_output(capsys: pytest.CaptureFixture[str]) -> None:
    other = threading.Thread(target=print, args=("result",))
    with printing_to_stderr():
        print("diverted")
        other.start()
        other.join()
    print("later")

    assert capsys.readouterr() == ("result\nlater\n", "diverted\n")
