"""Runs the tests that every system must pass: python tests/portable/library_tests.py [OPTION...]"""

import sys

import pytest

PACKAGES = ("_platform", "aio", "core", "crdt", "store", "sync", "testing", "wire")
FILES = (
    "tests/loopback/test_platform.py",
    "tests/loopback/test_conformance.py",
    "tests/loopback/test_shared_map.py",
    "tests/loopback/test_advertised_names.py",
    "tests/loopback/test_batches.py",
    "tests/loopback/test_blocking_api.py",
    "tests/loopback/test_channel_model.py",
    "tests/loopback/test_channels_loopback.py",
    "tests/loopback/test_event_log.py",
    "tests/loopback/test_expiring_map.py",
    "tests/loopback/test_journal_files.py",
    "tests/loopback/test_library_docs.py",
    "tests/loopback/test_locked_mesh.py",
    "tests/loopback/test_malformed_input.py",
    "tests/loopback/test_mesh.py",
    "tests/loopback/test_mesh_events.py",
    "tests/loopback/test_mesh_shutdown.py",
    "tests/loopback/test_mesh_state.py",
    "tests/loopback/test_mesh_troubles.py",
    "tests/loopback/test_messages_loopback.py",
    "tests/loopback/test_persisted_targets.py",
    "tests/loopback/test_replication.py",
    "tests/loopback/test_resolver.py",
    "tests/loopback/test_roster_faults.py",
    "tests/loopback/test_rpc.py",
    "tests/loopback/test_state_files.py",
    "tests/loopback/test_tags.py",
    "tests/loopback/test_wildcard_listeners.py",
    "tests/unit/testing/test_memory_fast_path.py",
    "tests/unit/testing/test_testing_docs.py",
    "tests/vectors/test_aead_vectors.py",
    "tests/vectors/test_noise_vectors.py",
)

if __name__ == "__main__":
    sys.exit(pytest.main([*FILES, "-m", "not slow", *sys.argv[1:]]))
