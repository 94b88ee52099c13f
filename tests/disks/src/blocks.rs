//! A sparse in-memory disk image.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

pub(crate) const BLOCK_SIZE: usize = 4096;
pub(crate) const SECTOR_SIZE: usize = 512;

static ZEROS: [u8; BLOCK_SIZE] = [0; BLOCK_SIZE];

/// The contents of a disk. Zero blocks use no memory, and clones share blocks by copy-on-write.
#[derive(Clone, Debug)]
pub(crate) struct Blocks {
    blocks: Vec<Option<Arc<[u8; BLOCK_SIZE]>>>,
}

impl Blocks {
    pub(crate) fn new(bytes: u64) -> Self {
        Blocks { blocks: vec![None; (bytes as usize).div_ceil(BLOCK_SIZE)] }
    }

    pub(crate) fn bytes(&self) -> u64 {
        (self.blocks.len() * BLOCK_SIZE) as u64
    }

    pub(crate) fn read(&self, position: u64, len: usize) -> Vec<u8> {
        let end = (position + len as u64).min(self.bytes());
        let mut out = Vec::with_capacity(len);
        let mut offset = position;
        while offset < end {
            let block = offset as usize / BLOCK_SIZE;
            let from = offset as usize % BLOCK_SIZE;
            let to = BLOCK_SIZE.min(from + (end - offset) as usize);
            let content = self.blocks[block].as_deref().unwrap_or(&ZEROS);
            out.extend_from_slice(&content[from..to]);
            offset += (to - from) as u64;
        }
        out
    }

    /// Writes `bytes` at `position`, ignoring any part beyond the end of the disk.
    pub(crate) fn write(&mut self, position: u64, bytes: &[u8]) {
        let mut offset = position as usize;
        let mut rest = bytes;
        while !rest.is_empty() && offset < self.blocks.len() * BLOCK_SIZE {
            let block = offset / BLOCK_SIZE;
            let from = offset % BLOCK_SIZE;
            let (chunk, tail) = rest.split_at(rest.len().min(BLOCK_SIZE - from));
            let slot = &mut self.blocks[block];
            if slot.is_some() || chunk.iter().any(|byte| *byte != 0) {
                let content = slot.get_or_insert_with(|| Arc::new([0; BLOCK_SIZE]));
                Arc::make_mut(content)[from..from + chunk.len()].copy_from_slice(chunk);
            }
            if chunk.len() == BLOCK_SIZE && chunk == ZEROS {
                *slot = None;
            }
            offset += chunk.len();
            rest = tail;
        }
    }

    /// Saves the image as a sparse file.
    pub(crate) fn write_to(&self, path: &Path) -> io::Result<()> {
        let file = File::create(path)?;
        file.set_len(self.bytes())?;
        for (index, block) in self.blocks.iter().enumerate() {
            if let Some(content) = block {
                file.write_all_at(&content[..], (index * BLOCK_SIZE) as u64)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_span_blocks_and_do_not_affect_clones() {
        let mut disk = Blocks::new(64 << 10);
        let bytes: Vec<u8> = (0..10_000u32).map(|n| n as u8 | 1).collect();
        disk.write(3000, &bytes);
        let original = disk.clone();
        disk.write(4096, &[0; 4096]);
        assert_eq!(original.read(3000, 10_000), bytes);
        assert_eq!(disk.read(4096, 4096), vec![0; 4096]);
        assert_eq!(disk.read(2000, 1000), vec![0; 1000]);
        assert_eq!(disk.read((64 << 10) - 10, 100).len(), 10);
    }
}
