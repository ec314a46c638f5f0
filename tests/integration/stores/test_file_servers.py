"""Input on real FTP and SFTP servers."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import fsspec
import pytest

from jobrunner.data.storage.filesystem import open_filesystem, open_input

WORDCOUNT = Path(__file__).parents[3] / "examples" / "wordcount.py"
# Each script serves its working directory and prints its port.
SERVERS = {
    "ftp": """
from pyftpdlib import handlers, servers
handlers.FTPHandler.authorizer.add_user("ann", "pin", ".")
server = servers.FTPServer(("127.0.0.1", 0), handlers.FTPHandler)
print(server.address[1], flush=True)
server.serve_forever()
""",
    "sftp": """
import asyncio, asyncssh
class Server(asyncssh.SSHServer):
    def password_auth_supported(self): return True
    def validate_password(self, user, password): return password == "pin"
async def serve():
    server = await asyncssh.listen(
        "127.0.0.1", 0, server_factory=Server, server_host_keys=[asyncssh.generate_private_key("ssh-ed25519")],
        sftp_factory=lambda channel: asyncssh.SFTPServer(channel, chroot="."),
    )
    print(server.get_port(), flush=True)
    await asyncio.Future()
asyncio.run(serve())
""",
}
SERVERS["ftp without MLSD"] = SERVERS["ftp"].replace("server =", "del handlers.FTPHandler.proto_cmds['MLSD']\nserver =")


@pytest.fixture(params=["ftp", "sftp"])
def url(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    scheme = request.param.split()[0]
    monkeypatch.setenv(f"FSSPEC_{scheme.upper()}", json.dumps({"password": "pin"}))
    with subprocess.Popen(
        [sys.executable, "-c", SERVERS[request.param]], cwd=tmp_path, stdout=subprocess.PIPE
    ) as server:
        assert server.stdout is not None
        yield f"{scheme}://ann@127.0.0.1:{int(server.stdout.readline())}"
        server.kill()


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "jobrunner", "run", WORDCOUNT, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_files_directories_globs_and_links_are_read(url: str, tmp_path: Path) -> None:
    """Regression test: SFTP servers could not be opened, and FTP files were mistaken for directories."""
    for number in range(5):
        (tmp_path / "tree" / str(number)).mkdir(parents=True)
        (tmp_path / "tree" / str(number) / "a#b?").write_text("tree\n")
        (tmp_path / f"{number}.txt").write_text("glob\n")
    (tmp_path / "target").write_text("link\n" * 100)
    (tmp_path / "tree" / "link").symlink_to("../target")
    (tmp_path / "large").write_text(("file" + " " * 95 + "\n") * 60_000)
    done = run(f"{url}/tree", f"{url}/*.txt", f"{url}/large", "--set", "input.split_bytes=4500000")
    assert sorted(done.stdout.splitlines()) == ["file\t60000", "glob\t5", "link\t100", "tree\t5"], done.stderr


@pytest.mark.parametrize("url", ["ftp without MLSD"], indirect=True)
def test_link_of_unknown_size_is_not_treated_as_empty(url: str, tmp_path: Path) -> None:
    (tmp_path / "in").mkdir()
    (tmp_path / "target").write_text("link\n" * 100)
    (tmp_path / "in" / "link").symlink_to("../target")
    done = run(f"{url}/in")
    assert done.returncode and "/in/link" in done.stderr, done


def test_read_resumes_after_connection_closes(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Servers close idle connections, for example while a slow map processes one range."""
    monkeypatch.setitem(fsspec.config.conf, url.partition(":")[0], {"password": "pin"})
    (tmp_path / "a").write_bytes(b"text")
    with open_input(f"{url}/a") as file:
        open_filesystem(url)[0].ftp.close()
        assert file.read() == b"text"


def test_output_on_file_server_is_rejected() -> None:
    """A reader could see a partially written manifest there."""
    done = run(__file__, "--output", "sftp://127.0.0.1/out")
    assert done.returncode == 2 and "FTP and SFTP are only read" in done.stderr
