"""The files of the live view's page stay readable; no formatter covers them."""

from meshnet.features.view.server.web import PAGE_DIRECTORY


def test_page_files_respect_size_and_line_length_limits() -> None:
    files = {
        path.name: path.read_text(encoding="utf-8").splitlines()
        for path in PAGE_DIRECTORY.iterdir()
    }
    assert [name for name, lines in files.items() if len(lines) > 400] == []
    assert [line for lines in files.values() for line in lines if len(line) > 120] == []
