//! Keeps files and sockets off descriptors that something else may use, such as 0 to 2.
//!
//! If a process has closed one of those, the next file gets its number, and whatever the process prints then overwrites
//! that file. SQLite [takes the same precaution](https://www.sqlite.org/howtocorrupt.html#continuing_to_use_a_file_descriptor_after_it_has_been_closed).

use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _, IntoRawFd as _, OwnedFd, RawFd};

use rustix::fs::{Mode, OFlags};
use rustix::io::{Errno, fcntl_dupfd_cloexec, fcntl_getfd};

const FIRST_FREE: RawFd = 3;

/// Opens `/dev/null` on each standard descriptor that is closed.
///
/// # Errors
/// Fails if one is closed and `/dev/null` cannot be opened.
pub fn fill_standard_descriptors() -> io::Result<()> {
    for descriptor in [io::stdin().as_fd(), io::stdout().as_fd(), io::stderr().as_fd()] {
        if fcntl_getfd(descriptor) != Err(Errno::BADF) {
            continue;
        }
        let null = rustix::fs::open("/dev/null", OFlags::RDWR, Mode::empty()).map_err(|error| {
            io::Error::other(format!(
                "a standard descriptor is closed, and /dev/null cannot replace it: {error}"
            ))
        })?;
        // Another thread may have taken the number first.
        if null.as_raw_fd() < FIRST_FREE {
            let _ = null.into_raw_fd();
        }
    }
    Ok(())
}

/// Calls `open`, and makes sure that its file has no standard descriptor.
///
/// # Errors
/// Returns the error of `open`, or fails if the process is out of descriptors.
pub fn avoid_standard_descriptors(open: impl FnOnce() -> io::Result<File>) -> io::Result<File> {
    // Only moving the file afterwards would leave another thread a moment in which to print to it.
    fill_standard_descriptors()?;
    let file = open()?;
    if file.as_raw_fd() >= FIRST_FREE {
        return Ok(file);
    }
    Ok(fcntl_dupfd_cloexec(file, FIRST_FREE)?.into())
}

/// Closes the file behind a descriptor that other threads may still use. The descriptor then refers to a broken pipe, so that
/// its number cannot be given to another file.
#[allow(unsafe_code, reason = "`dup2` needs an owned descriptor")]
pub(crate) fn disconnect(file: &File) -> io::Result<()> {
    let (pipe, _) = io::pipe()?;
    // SAFETY: `file` keeps the descriptor open throughout, and `ManuallyDrop` leaves it to `file` to close it.
    let mut descriptor = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(file.as_raw_fd()) });
    rustix::io::dup2(pipe, &mut descriptor)?;
    Ok(rustix::io::fcntl_setfd(file, rustix::io::FdFlags::CLOEXEC)?)
}
