"""Hadoop and other Java libraries from Maven Central, for long tests and benchmarks. They stay in the user's cache."""

import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.support.programs.downloads import built

VERSION = "3.5.0"

# Not every mirror serves a 3.x jar. This one only adds the pipes to 3.5's MapReduce.
STREAMING_VERSION = "2.10.2"

# Also has MiniDFSCluster.
CLIENT = (f"org.apache.hadoop:hadoop-client-minicluster:{VERSION}",)

# These come without their own dependencies, which would include a second Hadoop.
STREAMING = (f"org.apache.hadoop:hadoop-streaming:{STREAMING_VERSION}", "commons-cli:commons-cli:1.2")
_SHORT_RUN_OPTIONS = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")  # They halve the CPU time of a short run.
JAVA = ("java", *_SHORT_RUN_OPTIONS)

_NO_DEPENDENCIES = "<exclusions><exclusion><groupId>*</groupId><artifactId>*</artifactId></exclusion></exclusions>"


def is_available() -> bool:
    return all(map(shutil.which, ("java", "javac", "mvn")))


def class_path(artifacts: Sequence[str] = CLIENT, *, alone: Sequence[str] = (), sources: Sequence[Path] = ()) -> str:
    """Return a class path with `artifacts`, those `alone` without their dependencies, and the compiled `sources`.

    An artifact is GROUP:NAME:VERSION, optionally followed by :CLASSIFIER.
    """
    dependencies = "".join(_dependency(artifact, is_alone=artifact in alone) for artifact in (*artifacts, *alone))
    project = (
        "<modelVersion>4.0.0</modelVersion><groupId>test</groupId><artifactId>test</artifactId><version>1</version>"
    )
    pom = f"<project>{project}<dependencies>{dependencies}</dependencies></project>"
    fetch = ["mvn", "-B", "-q", "dependency:copy-dependencies", "-DoutputDirectory=."]
    jars = built("hadoop", {"pom.xml": pom, ".mvn/jvm.config": " ".join(_SHORT_RUN_OPTIONS)}, fetch) / "*"
    if not sources:
        return str(jars)

    texts = {source.name: source.read_text() for source in sources}
    jvm_options = [f"-J{option}" for option in _SHORT_RUN_OPTIONS]
    classes = built("classes", texts, ["javac", *jvm_options, "-nowarn", "-proc:none", "-cp", str(jars), *texts])
    return f"{classes}{os.pathsep}{jars}"


def _dependency(artifact: str, *, is_alone: bool) -> str:
    tags = zip(("groupId", "artifactId", "version", "classifier"), artifact.split(":"), strict=False)
    coordinates = "".join(f"<{tag}>{value}</{tag}>" for tag, value in tags)
    return f"<dependency>{coordinates}{_NO_DEPENDENCIES if is_alone else ''}</dependency>"


def run_streaming(command_lines: Sequence[Sequence[str]], directory: Path, java: Sequence[str] = JAVA) -> list[int]:
    """Run Streaming jobs in one JVM with the local runner, in `directory`. Return their exit statuses.

    Generic options, such as -D, must come first.
    """
    path = class_path(alone=STREAMING, sources=[Path(__file__).with_name("StreamingJobs.java")])
    words = "".join("\0".join(words) + "\0\0" for words in command_lines)
    command = [*java, "-cp", path, "StreamingJobs", str(directory / "hadoop-tmp")]
    environment = {**os.environ, "LC_ALL": "C.UTF-8"}
    result = subprocess.run(
        command, cwd=directory, env=environment, input=words, text=True, capture_output=True, check=False
    )
    statuses = [int(line.split()[1]) for line in result.stdout.splitlines() if line.startswith("status ")]
    assert len(statuses) == len(command_lines), result.stderr[-3000:]
    return statuses
