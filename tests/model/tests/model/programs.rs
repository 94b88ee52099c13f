//! Tests of program generation.

use std::collections::HashSet;

use stratalog_model::{Layer, Program, Session, passthrough, run, run_bytes};

#[test]
fn runs_are_deterministic() {
    for seed in 0..60 {
        let mut program = Program::from_seed(seed);
        if program.sessions[0].threads {
            continue;
        }
        // The hub moves a slow or failed delivery to a worker thread, whose reads race with the program's.
        for session in program.sessions.iter_mut().filter(|session| matches!(session.layer, Layer::Hub)) {
            session.layer = Layer::Log;
        }
        assert_eq!(run(&program, &passthrough), run(&program, &passthrough), "seed {seed}");
    }
}

#[test]
fn rare_programs_pass() {
    // A concurrent consumer follows a rollback, and a follower reads a write whose truncation has failed.
    for seed in [5_083_399_593_132_406, 12_726_963_273_728_774] {
        run(&Program::from_seed(seed), &passthrough).1.unwrap();
    }
}

#[test]
fn options_occur_in_every_combination() {
    let sessions = (0..1_000).flat_map(|seed| Program::from_seed(seed).sessions);
    let options = |session: Session| {
        let Session { durability, positioned_reads, large_segments, recycle, compaction, .. } = session;
        format!("{:?}", (durability, positioned_reads, large_segments, recycle, compaction))
    };
    assert_eq!(sessions.map(options).collect::<HashSet<_>>().len(), 3 * 2 * 2 * 2 * 3);
}

#[test]
fn arbitrary_bytes_decode_to_a_program() {
    run_bytes(&[]);
    for seed in 0..100 {
        let mut bytes = vec![0; seed * 4];
        fastrand::Rng::with_seed(seed as u64).fork().fill(&mut bytes);
        run_bytes(&bytes);
        assert!(!Program::from_bytes(&bytes).sessions.is_empty());
    }
}

#[test]
fn programs_cover_all_operations_and_faults() {
    let text: String = (0..400).map(|seed| format!("{:?}", Program::from_seed(seed))).collect();
    for word in [
        "Append",
        "Submit",
        "Wait",
        "Advance",
        "Rollback",
        "DropCursor",
        "CreateLogWide",
        "OpenCursor",
        "Retire",
        "Purge {",
        "PurgeConsumed",
        "Delete",
        "Checkpoint",
        "Sync",
        "Maintain",
        "Reopen",
        "Read",
        "Follow",
        "Pull",
        "Consume {",
        "Drain",
        "FreeSpace",
        "SkipSeqIds",
        "SkipOffsets",
        "Fork",
        "Compact",
        " Snapshot",
        "FollowerSnapshot",
        "Tick",
        "Retain",
        "Seek",
        "up_to_cursors: Limits { age: Some",
        "past_cursors: Limits { age: Some",
        "stream_bytes: Some",
        "log_bytes: Some",
        "capacity: Some",
        "has_disk_limit: true",
        "WrongOffset",
        "Retry",
        "WrongSequence(",
        "Ingest",
        "Hub",
        "concurrent: true",
        "fail_sync: Some",
        "full_from: Some",
        "fails: true",
        "Kill",
    ] {
        assert!(text.contains(word), "{word}");
    }
}
