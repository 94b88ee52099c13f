//! Resource limits, errors and the uptime on Windows. The items are documented in the Unix version.
//!
//! Windows has no counterpart of most Unix resource limits, and reports a failure to start a thread reliably.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
pub(crate) use std::process::id as pid;

use windows_sys::Win32::Foundation as win32;
use windows_sys::Win32::System::SystemInformation::GetTickCount64;

#[cfg(feature = "test-util")]
pub(crate) const DISK_ERRORS: [i32; 5] = [
    win32::ERROR_IO_DEVICE as i32,
    win32::ERROR_TOO_MANY_OPEN_FILES as i32,
    win32::ERROR_DISK_FULL as i32,
    win32::ERROR_WRITE_PROTECT as i32,
    win32::ERROR_DISK_QUOTA_EXCEEDED as i32,
];

pub(crate) fn check_thread_memory() -> io::Result<()> {
    Ok(())
}

pub(crate) fn host_name() -> Vec<u8> {
    std::env::var_os("COMPUTERNAME").unwrap_or_default().into_encoded_bytes()
}

pub(crate) fn max_descriptors() -> usize {
    usize::MAX
}

pub(crate) fn max_file_bytes() -> u64 {
    u64::MAX
}

pub(crate) fn is_out_of_descriptors(error: &io::Error) -> bool {
    error.raw_os_error() == Some(win32::ERROR_TOO_MANY_OPEN_FILES as i32)
}

pub(crate) fn is_bad_block(error: &io::Error) -> bool {
    use win32::{ERROR_CRC, ERROR_DATA_CHECKSUM_ERROR, ERROR_DEVICE_HARDWARE_ERROR, ERROR_IO_DEVICE};
    let codes = [ERROR_CRC, ERROR_DATA_CHECKSUM_ERROR, ERROR_DEVICE_HARDWARE_ERROR, ERROR_IO_DEVICE];
    error.raw_os_error().is_some_and(|code| codes.contains(&(code as u32)))
}

pub(crate) fn no_space() -> io::Error {
    io::Error::from_raw_os_error(win32::ERROR_DISK_FULL as i32)
}

/// The tick count includes sleep and hibernation, and advances every 10 to 16 ms (see "Windows Time" and
/// `GetTickCount64` in the Win32 documentation).
pub(crate) fn uptime_micros() -> i64 {
    // SAFETY: The function has no preconditions.
    let millis = unsafe { GetTickCount64() };
    i64::try_from(millis.saturating_mul(1_000)).unwrap_or(i64::MAX)
}

pub(crate) fn pinned_bytes(_directory: &File) -> u64 {
    0
}

pub(crate) fn minimize_timer_slack() {}

/// Threads inherit their settings from the process.
pub(crate) fn thread_settings() -> u64 {
    0
}
