"""The cache of open pseudo-files."""

import contextlib
import errno
import os

import pytest

from meshnet.linux.containers import file_cache
from meshnet.linux.containers.file_cache import FileCache


def count_open(directory):
    links = []
    for name in os.listdir("/proc/self/fd"):  # noqa: PTH208
        with contextlib.suppress(OSError):
            links.append(os.readlink(f"/proc/self/fd/{name}"))  # noqa: PTH115
    return sum(link.startswith(f"{directory}/") for link in links)


def test_only_files_in_use_stay_open_up_to_the_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(file_cache, "MAX_OPEN_FILES", 2)
    files, cache = [tmp_path / name for name in "abc"], FileCache()
    for text in (b"first", b"2"):
        for file in files:
            file.write_bytes(text)
            assert cache.read(str(file)) == text
    cache.close_unused()
    assert count_open(tmp_path) == 2
    cache.read(str(files[0]))
    cache.close_unused()
    assert count_open(tmp_path) == 1
    cache.close()
    assert (cache.read(str(files[0])), count_open(tmp_path)) == (b"2", 0)


def test_the_file_of_a_removed_cgroup_is_opened_again(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENODEV, "the cgroup was removed")

    (file := tmp_path / "cpu.stat").write_bytes(b"old")
    with contextlib.closing(FileCache()) as cache:
        cache.read(str(file))
        monkeypatch.setattr(os, "pread", fail)
        file.unlink()
        file.write_bytes(b"new")
        assert cache.read(str(file)) == b"new"
        file.unlink()
        with pytest.raises(FileNotFoundError):
            cache.read(str(file))
        assert count_open(tmp_path) == 0
