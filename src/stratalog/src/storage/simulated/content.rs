//! The cached and durable contents of a simulated file.

use std::collections::BTreeMap;
use std::sync::Arc;

use fastrand::Rng;

const BLOCK_BYTES: usize = 4096;
const SECTOR_BYTES: usize = 512;
const SECTORS_PER_BLOCK: usize = BLOCK_BYTES / SECTOR_BYTES;

/// A sparse, copy-on-write file image. Missing blocks read as zeros.
#[derive(Debug, Clone, Default)]
struct Image {
    len: usize,
    /// May extend beyond `len`, because data can reach the disk before the length does.
    blocks: Vec<Option<Arc<[u8; BLOCK_BYTES]>>>,
}

impl Image {
    fn block(&mut self, index: usize) -> &mut Option<Arc<[u8; BLOCK_BYTES]>> {
        if self.blocks.len() <= index {
            self.blocks.resize(index + 1, None);
        }
        &mut self.blocks[index]
    }

    fn bytes(&mut self, index: usize) -> &mut [u8; BLOCK_BYTES] {
        Arc::make_mut(self.block(index).get_or_insert_with(|| Arc::new([0; BLOCK_BYTES])))
    }

    fn read(&self, mut buffer: &mut [u8], mut position: usize) -> usize {
        let len = self.len.saturating_sub(position).min(buffer.len());
        buffer = &mut buffer[..len];
        while !buffer.is_empty() {
            let index = position / BLOCK_BYTES;
            let start = position % BLOCK_BYTES;
            let n = (BLOCK_BYTES - start).min(buffer.len());
            let (chunk, rest) = buffer.split_at_mut(n);
            match self.blocks.get(index).and_then(Option::as_ref) {
                Some(block) => chunk.copy_from_slice(&block[start..start + n]),
                None => chunk.fill(0),
            }
            buffer = rest;
            position += n;
        }
        len
    }

    fn write(&mut self, mut bytes: &[u8], mut position: usize) {
        while !bytes.is_empty() {
            let start = position % BLOCK_BYTES;
            let (chunk, rest) = bytes.split_at((BLOCK_BYTES - start).min(bytes.len()));
            self.bytes(position / BLOCK_BYTES)[start..start + chunk.len()].copy_from_slice(chunk);
            bytes = rest;
            position += chunk.len();
        }
        self.len = self.len.max(position);
    }

    /// Sets the length. Truncated bytes read as zeros if the file grows again.
    fn set_len(&mut self, len: usize) {
        if len < self.len {
            self.blocks.truncate(len.div_ceil(BLOCK_BYTES));
            if !len.is_multiple_of(BLOCK_BYTES)
                && self.blocks.get(len / BLOCK_BYTES).is_some_and(Option::is_some)
            {
                self.bytes(len / BLOCK_BYTES)[len % BLOCK_BYTES..].fill(0);
            }
        }
        self.len = len;
    }

    fn sector(&self, sector: usize) -> [u8; SECTOR_BYTES] {
        let mut bytes = [0; SECTOR_BYTES];
        if let Some(block) = self.blocks.get(sector / SECTORS_PER_BLOCK).and_then(Option::as_ref) {
            let start = sector % SECTORS_PER_BLOCK * SECTOR_BYTES;
            bytes.copy_from_slice(&block[start..start + SECTOR_BYTES]);
        }
        bytes
    }

    /// Copies the sectors in the bit mask `sectors` of one block from another image.
    fn copy_sectors(&mut self, from: &Image, index: usize, sectors: u8) {
        let source = from.blocks.get(index).and_then(Option::as_ref);
        if sectors == u8::MAX {
            *self.block(index) = source.cloned();
            return;
        }
        let to = self.bytes(index);
        for sector in (0..SECTORS_PER_BLOCK).filter(|sector| sectors & (1 << sector) != 0) {
            let range = sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES;
            match source {
                Some(source) => to[range.clone()].copy_from_slice(&source[range]),
                None => to[range].fill(0),
            }
        }
    }
}

/// A file's contents. A sector that differs between the images is either dirty or was lost by a failed sync.
#[derive(Debug, Clone, Default)]
pub(super) struct Content {
    cached: Image,
    durable: Image,
    /// A bit mask of the unsynced sectors in each block.
    dirty: BTreeMap<usize, u8>,
}

impl Content {
    /// Creates a sparse file of `len` zeros.
    pub(super) fn zeros(len: usize) -> Self {
        Content { cached: Image { len, blocks: Vec::new() }, ..Content::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.cached.len
    }

    /// Returns the end of the last block that has been written.
    pub(super) fn data_end(&self) -> usize {
        self.cached.blocks.iter().rposition(Option::is_some).map_or(0, |last| (last + 1) * BLOCK_BYTES)
    }

    pub(super) fn read(&self, buffer: &mut [u8], position: usize) -> usize {
        self.cached.read(buffer, position)
    }

    pub(super) fn write(&mut self, bytes: &[u8], position: usize) {
        self.cached.write(bytes, position);
        self.mark_dirty(position, position + bytes.len());
    }

    pub(super) fn set_len(&mut self, len: usize) {
        let old = self.cached.len;
        self.cached.set_len(len);
        self.mark_dirty(len.min(old), len.max(old));
    }

    fn mark_dirty(&mut self, start: usize, end: usize) {
        for sector in start / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES) {
            *self.dirty.entry(sector / SECTORS_PER_BLOCK).or_default() |= 1 << (sector % SECTORS_PER_BLOCK);
        }
    }

    pub(super) fn sync(&mut self) {
        self.durable.set_len(self.cached.len);
        for (block, sectors) in std::mem::take(&mut self.dirty) {
            self.durable.copy_sectors(&self.cached, block, sectors);
        }
    }

    /// Simulates a failed sync, which persists a random subset of the dirty blocks but marks them all clean.
    pub(super) fn fail_sync(&mut self, rng: &mut Rng) {
        if rng.bool() {
            self.durable.set_len(self.cached.len);
        }
        for (block, sectors) in std::mem::take(&mut self.dirty) {
            if rng.bool() {
                self.durable.copy_sectors(&self.cached, block, sectors);
            }
        }
    }

    /// Simulates background writeback of one block or of the length.
    pub(super) fn write_back(&mut self, rng: &mut Rng) {
        if rng.u8(..4) == 0 {
            return self.durable.set_len(self.cached.len);
        }
        let start = rng.usize(..=self.cached.len.div_ceil(BLOCK_BYTES));
        let next = self.dirty.range(start..).next().or_else(|| self.dirty.iter().next());
        let Some((&block, &sectors)) = next else { return };
        self.durable.copy_sectors(&self.cached, block, sectors);
        self.dirty.remove(&block);
    }

    /// Simulates a power cut, in which each dirty block is persisted, lost or torn.
    pub(super) fn power_cut(&mut self, survives: &mut impl FnMut() -> bool) {
        // Whether the current block persists, or `None` if it is torn.
        let mut block = None;
        self.power_cut_keeping(survives(), |sector| {
            if sector.is_multiple_of(SECTORS_PER_BLOCK) {
                block = (!survives()).then(&mut *survives);
            }
            block.unwrap_or_else(&mut *survives)
        });
    }

    pub(super) fn has_unsynced_length(&self) -> bool {
        self.cached.len != self.durable.len
    }

    /// Returns the indices of the dirty sectors that differ from their durable contents.
    pub(super) fn unsynced_sectors(&self) -> Vec<usize> {
        let dirty = self.dirty.iter().flat_map(|(block, sectors)| {
            let set = (0..SECTORS_PER_BLOCK).filter(|sector| *sectors & (1 << *sector) != 0);
            set.map(|sector| *block * SECTORS_PER_BLOCK + sector)
        });
        dirty.filter(|sector| self.cached.sector(*sector) != self.durable.sector(*sector)).collect()
    }

    /// Simulates a power cut that keeps the selected sectors, and the new length if `keep_length` is set.
    pub(super) fn power_cut_keeping(&mut self, keep_length: bool, mut survives: impl FnMut(usize) -> bool) {
        if keep_length {
            self.durable.set_len(self.cached.len);
        }
        for (block, sectors) in std::mem::take(&mut self.dirty) {
            let survivors =
                (0..SECTORS_PER_BLOCK).filter(|sector| survives(block * SECTORS_PER_BLOCK + sector));
            let mask = sectors & survivors.fold(0, |mask, sector| mask | 1 << sector);
            if mask != 0 {
                self.durable.copy_sectors(&self.cached, block, mask);
            }
        }
        // Discard blocks beyond the durable length.
        let len = self.durable.len;
        self.durable.len = len.max(self.durable.blocks.len() * BLOCK_BYTES);
        self.durable.set_len(len);
        self.cached = self.durable.clone();
    }
}
