"""Checks of the interpreter that tools/interpreter.sh builds for the package and the image."""

CHECK_HOST_FILES = """
import datetime, os, site, ssl, time, zoneinfo
summer = datetime.datetime(2026, 7, 1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"))
assert summer.utcoffset() == datetime.timedelta(hours=2)
os.environ["TZ"] = "Asia/Tokyo"
time.tzset()
assert time.localtime(0).tm_hour == 9
paths = ssl.get_default_verify_paths()
assert os.path.realpath(paths.openssl_cafile) == "/etc/ssl/certs/ca-certificates.crt"
assert os.path.realpath(paths.openssl_capath) == "/etc/ssl/certs"
assert not site.ENABLE_USER_SITE
"""
"""A program that fails unless Python uses the system's time zones and CAs, but not ~/.local."""
