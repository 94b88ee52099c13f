//! Logs that a released version has written stay readable. A failure here needs a fix in the library, because users
//! have the same files.

use std::fs;
use std::path::Path;

use stratalog::ingest::{Ingest, IngestOptions};
use stratalog::storage::DiskStorage;
use stratalog::{CompactOptions, Log, check};
use tempfile::TempDir;
use testkit::assert_clean;
use testkit::frozen::{assert_contents, assert_continues, path};

const LOGS: [&str; 5] =
    ["0.1.0/closed", "0.1.0/killed", "0.1.0/compacted", "0.1.0/repaired", "0.1.0/snapshot"];

fn copy(name: &str) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    for (file, bytes) in testkit::files(&path(name)) {
        fs::write(copy.path().join(file), bytes).unwrap();
    }
    copy
}

#[test]
fn logs_are_read_and_continued() {
    for name in LOGS {
        let directory = copy(name);
        assert_clean(&DiskStorage::existing(directory.path()).unwrap());
        let follower = Log::open_read_only(directory.path()).unwrap();
        assert_contents(&IngestOptions::new().wrap(follower).unwrap(), name);

        let ingest = Ingest::open(directory.path()).unwrap();
        assert_eq!(ingest.log().unwrap().recovery().clean, !name.ends_with("killed"), "{name}");
        assert_contents(&ingest, name);
        ingest.compact(&CompactOptions::new()).unwrap();
        assert_contents(&ingest, name);
        assert_continues(&ingest);
        ingest.close().unwrap();
        assert_clean(&DiskStorage::existing(directory.path()).unwrap());
    }
}

#[test]
fn logs_are_repaired_without_loss() {
    for name in LOGS {
        let target = tempfile::tempdir().unwrap();
        let report = check::repair(copy(name).path(), target.path(), &mut |_| {}).unwrap();
        assert!(!report.has_unknown_loss, "{name}: {report:?}");
        assert_contents(&Ingest::open(target.path()).unwrap(), name);
    }
}

#[test]
fn snapshot_is_restored() {
    let name = "0.1.0/snapshot";
    let target = tempfile::tempdir().unwrap();
    Log::restore(copy(name).path(), target.path()).unwrap();
    let ingest = Ingest::open(target.path()).unwrap();
    assert_contents(&ingest, name);
    assert_continues(&ingest);
}

#[test]
fn files_are_unchanged() {
    fn hash(path: &Path, hasher: &mut crc32fast::Hasher) {
        hasher.update(path.file_name().unwrap().as_encoded_bytes());
        if !path.is_dir() {
            return hasher.update(&fs::read(path).unwrap());
        }
        testkit::files(path).keys().for_each(|name| hash(&path.join(name), hasher));
    }
    for (directory, checksum) in [
        (path("0.1.0"), 2125232299),
        (path("212e45cd"), 3422173279),
        (path("853bf9ca"), 1546013838),
        (path("a42a4e00"), 915737146),
        (path("ca9fb172"), 3739925318),
        (path("65785d97"), 200373061),
        (path("fce47ab1"), 1280979848),
        (path("4a5c8317"), 3562039406),
        (path("81ef2433"), 3178713008),
        (path("eedd0b46"), 3774077375),
        (crate::golden::directory(""), 1994388437),
        (crate::golden::numbered_deletion(), 1634057253),
    ] {
        let mut hasher = crc32fast::Hasher::new();
        hash(&directory, &mut hasher);
        assert_eq!(hasher.finalize(), checksum, "restore {} from git", directory.display());
    }
}
