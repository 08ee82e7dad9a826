"""netns/scenarios/test_features_alone.py has a row for each feature that stores state."""

import re

from meshnet.cli import backup
from support.stored_features import STORED_FEATURES
from support.tree import PACKAGE

# A feature stores state if it opens a channel or a store of records, or uses the state directory.
_STORAGE = re.compile(
    r"\.channel\(|\bRecordStore\b|\bServiceRecords\b|\bDeclaredStore\b|\bSTATE_DIR\b"
)
# It needs an API server and cannot be locked, so the tier `kubernetes` tests it.
_TESTED_ON_A_CLUSTER = {"kubernetes"}


def test_each_feature_that_stores_state_has_a_row():
    features = PACKAGE / "features"
    paths = (path for path in features.glob("*/**/*.py") if _STORAGE.search(path.read_text()))
    storing = {path.relative_to(features).parts[0] for path in paths}
    assert storing - _TESTED_ON_A_CLUSTER == {each.split("/")[0] for each in STORED_FEATURES}


def test_each_backup_file_has_a_row():
    covered = {each.backup_file for each in STORED_FEATURES.values()} - {""}
    assert covered == {each.name for each in backup._FILES}
