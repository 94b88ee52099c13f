//! The Win32 calls that the standard library lacks, and retries after conflicts with other programs.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::windows::ffi::OsStrExt;
use std::os::windows::io::{AsRawHandle, HandleOrInvalid, OwnedHandle};
use std::path::Path;
use std::ptr::null_mut;
use std::time::Duration;

use windows_sys::Win32::Foundation::{
    ERROR_ACCESS_DENIED, ERROR_LOCK_VIOLATION, ERROR_SHARING_VIOLATION, ERROR_USER_MAPPED_FILE,
    GENERIC_WRITE, MAX_PATH, WIN32_ERROR,
};
use windows_sys::Win32::Storage::FileSystem::{
    BY_HANDLE_FILE_INFORMATION, FILE_SHARE_DELETE, FILE_SHARE_READ, FILE_SHARE_WRITE, FILE_STANDARD_INFO,
    FileStandardInfo, GetDiskFreeSpaceExW, GetFileInformationByHandle, GetFileInformationByHandleEx,
    GetVolumeInformationByHandleW, ReOpenFile,
};
use windows_sys::core::BOOL;

use crate::storage::Space;

/// The errors that a virus scanner, indexer or backup program causes while it holds a file.
const CONFLICTS: [WIN32_ERROR; 4] =
    [ERROR_ACCESS_DENIED, ERROR_SHARING_VIOLATION, ERROR_LOCK_VIOLATION, ERROR_USER_MAPPED_FILE];

/// The delay between attempts doubles from 1 ms, so that they span about two seconds.
const MAX_RETRIES: u32 = 11;

/// Returns whether `error` has the given Win32 error code.
pub(super) fn has_code(error: &io::Error, code: WIN32_ERROR) -> bool {
    error.raw_os_error() == Some(code as i32)
}

/// Repeats `operation` for a limited time while it conflicts with another program.
pub(super) fn retry<T>(mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for attempt in 0..MAX_RETRIES {
        match operation() {
            Err(error) if CONFLICTS.iter().any(|code| has_code(&error, *code)) => {
                std::thread::sleep(Duration::from_millis(1 << attempt));
            }
            result => return result,
        }
    }
    operation()
}

fn check(succeeded: BOOL) -> io::Result<()> {
    if succeeded == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Returns the number of hard links to `file`, or 0 if it will be deleted when it is closed.
pub(super) fn links(file: &File) -> io::Result<u32> {
    let mut info = FILE_STANDARD_INFO::default();
    let size = size_of::<FILE_STANDARD_INFO>() as u32;
    // SAFETY: The handle is open, and the buffer has the type and size that this class requires.
    check(unsafe {
        GetFileInformationByHandleEx(file.as_raw_handle(), FileStandardInfo, (&raw mut info).cast(), size)
    })?;
    Ok(if info.DeletePending != 0 { 0 } else { info.NumberOfLinks })
}

/// The serial number of a volume, and the two halves of a file's index in it.
pub(super) type FileId = [u32; 3];

pub(super) fn id(file: &File) -> io::Result<FileId> {
    let mut info = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: The handle is open, and the buffer has the required type.
    check(unsafe { GetFileInformationByHandle(file.as_raw_handle(), &mut info) })?;
    Ok([info.dwVolumeSerialNumber, info.nFileIndexHigh, info.nFileIndexLow])
}

/// Opens the same file again with write access, whatever its name is now.
pub(super) fn reopen_for_writing(file: &File) -> io::Result<File> {
    let share_mode = FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE;
    // SAFETY: The handle is open. The result is either invalid or a new handle that nothing else owns.
    let handle = unsafe {
        HandleOrInvalid::from_raw_handle(ReOpenFile(file.as_raw_handle(), GENERIC_WRITE, share_mode, 0))
    };
    OwnedHandle::try_from(handle).map(File::from).map_err(|_| io::Error::last_os_error())
}

/// Returns the name of the file system that contains `file`, such as `NTFS`.
pub(super) fn file_system(file: &File) -> io::Result<String> {
    let mut name = [0; MAX_PATH as usize + 1];
    let handle = file.as_raw_handle();
    let len = name.len() as u32;
    // SAFETY: The handle is open, the buffer holds `len` characters, and the other outputs are optional.
    check(unsafe {
        let unused = null_mut();
        GetVolumeInformationByHandleW(handle, null_mut(), 0, unused, unused, unused, name.as_mut_ptr(), len)
    })?;
    Ok(String::from_utf16_lossy(name.split(|unit| *unit == 0).next().unwrap_or_default()))
}

/// Returns the size and free space of the volume that contains `directory`, within the user's quota.
pub(super) fn space(directory: &Path) -> io::Result<Space> {
    let path: Vec<u16> = directory.as_os_str().encode_wide().chain([0]).collect();
    let mut available_bytes = 0;
    let mut total_bytes = 0;
    // SAFETY: The path is null-terminated, and the last output is optional.
    check(unsafe { GetDiskFreeSpaceExW(path.as_ptr(), &mut available_bytes, &mut total_bytes, null_mut()) })?;
    Ok(Space { total_bytes, available_bytes })
}
