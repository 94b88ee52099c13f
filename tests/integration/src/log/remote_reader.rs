//! Reads a log through FUSE, as a virtual machine reads a directory of its host. The writer cannot see the locks of
//! such a reader, and recycles the files that it has open.

use std::fs::File;
use std::os::unix::fs::FileExt;

use stratalog::Log;
use testkit::mirror::Mirror;
use testkit::{manual_options, wait_until};

const RECORD_BYTES: usize = 20_000;

#[test]
#[ignore = "needs root and bindfs; run by .ci/run disks"]
fn records_of_a_remote_reader_never_change() {
    let directory = tempfile::tempdir().unwrap();
    let log = manual_options().open(directory.path()).unwrap();
    let queue = log.stream("queue");
    (0..3).for_each(|_| _ = queue.append([[1; RECORD_BYTES]]).unwrap());
    let mirror = Mirror::of(directory.path());
    let follower = Log::open_read_only(mirror.path()).unwrap();
    let mut reader = follower.stream("queue").read(..).unwrap();
    let record = reader.next().unwrap().unwrap();
    let segment = File::open(mirror.path().join("00000000000000000001.segment")).unwrap();

    for _ in 0..30 {
        queue.purge(queue.append([[2; RECORD_BYTES]]).unwrap().first_seq_id).unwrap();
    }
    wait_until("the mirror shows the new contents of the file", || {
        let mut byte = [0];
        segment.read_at(&mut byte, 10_000).is_ok() && byte == [2]
    });
    assert!(record.payload[..] == [1; RECORD_BYTES]);
    assert!(reader.map_while(Result::ok).all(|record| record.payload[..] == [1; RECORD_BYTES]));
}
