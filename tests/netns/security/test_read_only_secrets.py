"""A world-readable secret file on a read-only mount, in a private mount namespace."""

import subprocess
import sys
from pathlib import Path

# Disables container detection, because the tests themselves may run in a container.
LOAD_SECRET = """
import sys
from meshnet.settings import text_files
from meshnet.settings.options import parse_options
text_files._CONTAINER_MARKERS = ()
config = parse_options(["--password-file", sys.argv[1]], {})
print(config.mesh.password, *config.warnings)
"""
MOUNT = """
mount -t tmpfs none "$1" && echo secret >"$1/mesh" && chmod 444 "$1/mesh" && mount -o "$2" "$1"
shift 2; exec "$@"
"""


def load_secret(directory: Path, remount: str) -> subprocess.CompletedProcess[str]:
    mount = ["unshare", "--mount", "sh", "-c", MOUNT, "sh", str(directory), remount]
    command = [*mount, sys.executable, "-c", LOAD_SECRET, str(directory / "mesh")]
    return subprocess.run(command, capture_output=True, text=True, check=False, env={})


def test_secret_is_accepted_only_if_the_file_system_itself_is_read_only(tmp_path: Path) -> None:
    result = load_secret(tmp_path, "remount,ro")
    assert result.stdout.startswith("secret --password-file"), result.stderr
    assert "0400" in result.stdout
    # systemd's sandbox uses read-only bind mounts; the mode can still be fixed on the host.
    rejected = load_secret(tmp_path, "remount,bind,ro")
    assert f"chmod 600 {tmp_path}/mesh" in rejected.stderr
