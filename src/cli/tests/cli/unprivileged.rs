//! The commands work for a service user that owns its directories but cannot write to their parent.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use testkit::environment::{Feature, in_mount_namespace};
use testkit::unprivileged::{Sandbox, mode, set_mode};

use crate::support::*;

const PROGRAM: &str = env!("CARGO_BIN_EXE_stratalog");

/// Creates a sandbox with 100 records in `work/input`.
fn sandbox(parent_mode: u32) -> Sandbox {
    let sandbox = Sandbox::new(PROGRAM, parent_mode, &["log", "backup", "restored", "work"]);
    fs::write(sandbox.path("work/input"), numbered(0..100)).unwrap();
    set_mode(sandbox.path("work/input"), 0o644);
    sandbox
}

fn run_in(sandbox: &Sandbox, arguments: &str) -> CliOutput {
    sandbox.command(arguments).output().unwrap().into()
}

#[test]
fn commands_need_neither_write_nor_read_access_to_the_parent() {
    for parent_mode in [0o555, 0o111] {
        let sandbox = sandbox(parent_mode);
        for arguments in [
            "ingest work/input --dir log --load-id a",
            "ingest work/input --dir log --load-id a",
            "subscribe --dir log --collection default --output work/output --until-idle 1ms",
            "snapshot --dir log backup",
            "snapshot --dir log work/nightly",
            "restore backup --dir restored",
            "fork --dir restored --collection default --to copy",
            "subscribe --dir restored --collection default --cursor c",
            "purge --dir restored --collection default --consumed",
            "compact --dir restored",
            "verify --dir restored",
        ] {
            run_in(&sandbox, arguments).success();
        }
        assert_eq!(ids(&fs::read(sandbox.path("work/output")).unwrap()), numbered_ids(0..100));
        assert_eq!(ids(&run_in(&sandbox, "cat --dir restored").success()), numbered_ids(0..100));
    }
}

#[test]
fn verify_reports_an_unreadable_segment_as_a_permission_error() {
    let sandbox = sandbox(0o555);
    let segment = "log/00000000000000000001.segment";
    run_in(&sandbox, "ingest work/input --dir log").success();
    set_mode(sandbox.path(segment), 0o000);
    let error = run_in(&sandbox, "verify --dir log").failure(1);
    assert!(error.contains(segment) && error.contains("check the permissions"), "{error}");
}

#[test]
fn read_only_snapshot_keeps_mode_and_restores_as_writable() {
    let sandbox = sandbox(0o555);
    let backup = sandbox.path("work/nightly");
    run_in(&sandbox, "ingest work/input --dir log").success();
    run_in(&sandbox, "snapshot --dir log work/nightly").success();
    set_mode(&backup, 0o500);
    run_in(&sandbox, "restore work/nightly --dir work/restored").success();
    assert_eq!((mode(&backup), mode(sandbox.path("work/restored"))), (0o500, 0o700));
    set_mode(&backup, 0o700);
}

#[test]
fn demo_runs_in_root_of_empty_volume() {
    let sandbox = sandbox(0o111);
    fs::create_dir(sandbox.path("log/lost+found")).unwrap();
    run_in(&sandbox, "demo --dir log").success();
}

#[test]
fn service_user_can_use_administrator_backups() {
    let sandbox = sandbox(0o555);
    let as_administrator = |arguments: &str| {
        let mut command = stratalog();
        CliOutput::from(command.args(arguments.split(' ')).current_dir(sandbox.path("")).output().unwrap())
            .success();
    };
    run_in(&sandbox, "ingest work/input --dir work/log").success();
    as_administrator("snapshot --dir work/log work/nightly");
    as_administrator("restore work/nightly --dir work/restored");
    // Here the source belongs to the administrator, and only the destination to the service user.
    as_administrator("ingest work/input --dir work/other");
    as_administrator("restore work/other --dir restored");

    let owner = |name: &str| sandbox.path(name).metadata().map(|file| (file.uid(), file.gid())).unwrap();
    for directory in ["work/nightly", "work/restored", "restored"] {
        assert_eq!(owner(directory), owner("work"), "{directory}");
        for name in files(&sandbox.path(directory)).keys() {
            assert_eq!(owner(&format!("{directory}/{name}")), owner("work"), "{directory}/{name}");
        }
        run_in(&sandbox, &format!("purge --dir {directory} --collection default --keep-bytes 1B")).success();
    }
    assert_eq!(owner("work/other/00000000000000000001.segment"), owner(""));
}

#[test]
fn maintenance_by_an_administrator_does_not_lock_out_the_service_user() {
    // The administrator writes to the parent, and is an ordinary user unless the tests run as root.
    let sandbox = sandbox(0o755);
    run_in(&sandbox, "ingest work/input --dir log").success();
    run_in(&sandbox, "restore log --dir restored").success();
    let owner = |name: &str| sandbox.path(name).metadata().map(|file| (file.uid(), file.gid())).unwrap();
    // Covers a log that has been written to, one that has not, and an empty directory.
    for directory in ["log", "restored", "backup"] {
        for arguments in
            ["ingest work/input", "purge --collection default --keep-bytes 1B", "compact", "repair"]
        {
            let mut script = format!(r#"umask 077; "$0" {arguments} --dir {directory}"#);
            if arguments == "repair" {
                fs::write(sandbox.path(directory).join("checkpoint-0"), "corrupt").unwrap();
                script += &format!(" --to new && mv {directory} {directory}.old && mv new {directory}");
            }
            let output =
                Command::new("sh").args(["-c", &script, PROGRAM]).current_dir(sandbox.path("")).output();
            CliOutput::from(output.unwrap()).success();
            for name in files(&sandbox.path(directory)).keys() {
                assert_eq!(owner(&format!("{directory}/{name}")), owner("work"), "{script}: {name}");
            }
        }
        run_in(&sandbox, &format!("delete --dir {directory} --collection default --yes")).success();
    }
}

/// systemd's `ProtectSystem=strict` with `StateDirectory=` makes a writable bind mount in a read-only tree.
#[test]
#[cfg_attr(any(portable, not(target_os = "linux")), ignore = "bind mounts need Linux")]
fn log_can_be_mount_point_under_read_only_parent() {
    let tmp = TestDir::new();
    tmp.file("input", &numbered(0..20));
    let with_mounts = |script: &str| {
        let mounts = "mkdir -p state/bound state/volume backup
            mount --bind backup backup
            mount --bind state state
            mount --bind state/bound state/bound
            mount -t tmpfs tmpfs state/volume
            mount -o remount,bind,ro state";
        let mut command = in_mount_namespace(&format!("{mounts}\n{script}"));
        command.arg(PROGRAM).current_dir(tmp.path("")).output().map(CliOutput::from)
    };
    if !Feature::MountNamespaces.allows("a log on a mount point") {
        return;
    }
    for dir in ["state/bound", "state/volume"] {
        let script = format!(r#""$0" ingest input --dir {dir} >&2; "$0" cat --dir {dir}"#);
        assert_eq!(ids(&with_mounts(&script).unwrap().success()), numbered_ids(0..20));
    }
    with_mounts(r#""$0" snapshot --dir state/bound backup"#).unwrap().success();
}
