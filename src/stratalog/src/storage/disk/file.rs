//! One open file.

#![allow(unsafe_code)]

use std::any::Any;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use memmap2::{MmapOptions, MmapRaw, UncheckedAdvice};
use rustix::io::Errno;

use super::directory::Directory;
use super::facts;
use crate::storage::limits::AddressSpace;
use crate::storage::{Mapping, StorageFile};

/// So often a write looks whether the file still has a name. A sync always looks.
const WRITES_BETWEEN_LOOKS: u32 = 64;

#[derive(Debug)]
pub(super) struct DiskFile {
    /// Its lock lasts for as long as this is open or a map of it is left.
    file: File,
    directory: Arc<Directory>,
    store_through_map: bool,
    wants_zeros: bool,
    /// Made at the first small store; `None` if it can't be mapped.
    stores: OnceLock<Option<Map>>,
    /// Writes since the file was opened. One thread at a time writes; a wrong count costs nothing.
    writes: AtomicU32,
    /// It has no name any more: what is written to it is lost.
    removed: AtomicBool,
}

/// A map, and what it takes of the address space.
#[derive(Debug)]
struct Map {
    map: MmapRaw,
    _taken: AddressSpace,
}

impl DiskFile {
    /// `store_through_map` only if the file has all its blocks.
    pub(super) fn new(file: File, directory: Arc<Directory>, store_through_map: bool) -> Self {
        DiskFile {
            file,
            directory,
            store_through_map,
            wants_zeros: false,
            stores: OnceLock::new(),
            writes: AtomicU32::new(0),
            removed: AtomicBool::new(false),
        }
    }

    pub(super) fn wanting_zeros(self, wants_zeros: bool) -> Self {
        DiskFile { wants_zeros, ..self }
    }

    #[inline]
    fn stores(&self) -> Option<&MmapRaw> {
        let stores = self.stores.get().unwrap_or_else(|| self.map_for_stores());
        stores.as_ref().map(|stores| &stores.map)
    }

    #[cold]
    fn map_for_stores(&self) -> &Option<Map> {
        let map = || {
            let taken = AddressSpace::take(self.size()?)?;
            Ok::<_, io::Error>(Map { map: MmapOptions::new().map_raw(&self.file)?, _taken: taken })
        };
        self.stores.get_or_init(|| map().ok())
    }

    /// Nothing that only a file without a name holds may be acknowledged. Once found, it stays so.
    fn check_named(&self) -> io::Result<()> {
        if facts::links(&self.file)? == 0 {
            self.removed.store(true, Ordering::Relaxed);
        }
        self.check_not_removed()
    }

    /// For each write, as no sync may follow.
    #[inline]
    fn check_now_and_then(&self) -> io::Result<()> {
        let writes = self.writes.load(Ordering::Relaxed).wrapping_add(1);
        self.writes.store(writes, Ordering::Relaxed);
        if writes.is_multiple_of(WRITES_BETWEEN_LOOKS) {
            self.check_named()
        } else {
            self.check_not_removed()
        }
    }

    fn check_not_removed(&self) -> io::Result<()> {
        if self.removed.load(Ordering::Relaxed) {
            return Err(io::Error::other(
                "expected the file in its directory, found that it was removed from there, and what is written \
                 to it is lost; restore the directory, and open the log again",
            ));
        }
        Ok(())
    }
}

/// Some network and pass-through file systems have no shared maps.
fn knows_no_maps(error: &io::Error) -> bool {
    let refused = [Errno::NODEV, Errno::INVAL, Errno::OPNOTSUPP, Errno::NOSYS];
    Errno::from_io_error(error).is_some_and(|error| refused.contains(&error))
}

impl StorageFile for DiskFile {
    fn size(&self) -> io::Result<u64> {
        facts::len(&self.file)
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.file.read_at(buffer, position)
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.check_now_and_then()?;
        self.file.write_all_at(bytes, position)
    }

    fn store_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        if !self.store_through_map {
            return self.write_at(bytes, position);
        }
        self.check_now_and_then()?;
        let Some(map) = self.stores() else { return self.write_at(bytes, position) };
        let end = position.checked_add(bytes.len() as u64);
        if end.is_none_or(|end| end > map.len() as u64) {
            return self.write_at(bytes, position);
        }
        // SAFETY: the range lies inside the map, whose blocks were written or reserved when the
        // file was made and which is never cut while it is written to. These bytes are not read yet:
        // readers see a range only after the commit that follows this call.
        unsafe {
            std::ptr::copy_nonoverlapping(
                bytes.as_ptr(),
                map.as_mut_ptr().add(position as usize),
                bytes.len(),
            );
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        if let Some(Some(stores)) = self.stores.get() {
            // SAFETY: pages of a shared map of a file: what was stored stays in the file's cache.
            unsafe { stores.map.unchecked_advise(UncheckedAdvice::DontNeed)? };
        }
        self.directory.sync_data(&self.file)?;
        self.check_named()
    }

    fn write_out(&self, start: u64, end: u64) -> io::Result<()> {
        // Without a map the sync does all.
        let Some(map) = self.stores() else { return Ok(()) };
        let end = end.min(map.len() as u64);
        let Some(len) = end.checked_sub(start).filter(|len| *len > 0) else { return Ok(()) };
        let (start, len) = (start as usize, len as usize);
        // SAFETY: as in `sync`; the range lies inside the map.
        unsafe { map.unchecked_advise_range(UncheckedAdvice::DontNeed, start, len)? };
        map.flush_range(start, len)
    }

    fn wants_zeros(&self) -> bool {
        self.wants_zeros
    }

    fn os_file(&self) -> Option<&File> {
        Some(&self.file)
    }

    fn map(&self, len: u64) -> io::Result<Option<Mapping>> {
        let size = self.size()?;
        if len > size {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                format!("expected at least {len} bytes to map, found {size}"),
            ));
        }
        if len == 0 {
            return Ok(None);
        }
        let taken = AddressSpace::take(len)?;
        // Raw, because the file may still be written to beyond what readers look at.
        let map = match MmapOptions::new().len(len as usize).map_raw_read_only(&self.file) {
            Ok(map) => map,
            Err(error) if knows_no_maps(&error) => return Ok(None),
            Err(error) => return Err(error),
        };
        let (base, len) = (map.as_ptr(), map.len());
        let owner: Arc<dyn Any + Send + Sync> = Arc::new((map, taken));
        // SAFETY: `owner` has the map itself; its address does not change when the Arc moves.
        Ok(Some(unsafe { Mapping::new(base, len, owner) }))
    }
}
