"""`meshnet uninstall` removes the netavark driver, and names the networks that still need it."""

import json

from meshnet.containers import plugin_launcher
from meshnet.features.netavark import FEATURE, commands


def test_uninstall_reports_the_driver_and_only_its_own_networks(tmp_path, monkeypatch, capsys):
    for constant in ("BIN_DIR", "NETWORKS_DIR"):
        monkeypatch.setattr(commands, constant, tmp_path)
    (python := tmp_path / "python").touch()
    (driver := tmp_path / "meshnet").write_text(f"#!{python} -I\n{plugin_launcher._MARK}\n")
    for name, kind in (("shop", "meshnet"), ("lan", "bridge")):
        (tmp_path / f"{name}.json").write_text(json.dumps({"name": name, "driver": kind}))
    (tmp_path / "damaged.json").touch()
    with FEATURE.around_reset():  # `meshnet reset` keeps the program.
        pass
    assert tuple(capsys.readouterr()) == ("", "")
    with FEATURE.around_reset():
        python.unlink()
    output, warning = capsys.readouterr()
    assert (driver.exists(), output, str(driver) in warning) == (False, "", True)
    assert warning.endswith("podman network rm shop\n")
