//! A slab allocator for flows. Adding a chunk moves no flows. Empty chunks at the end are freed.

use std::collections::BTreeSet;

use super::flow::ConntrackEntry;

/// A flow's index. When the flow is removed, another flow may get the same index.
pub(super) type FlowIndex = u32;

/// Flows in a chunk of 256 KiB.
const FLOWS_PER_CHUNK: usize = 2048;

enum FlowSlot {
    /// Links to the next free slot of the chunk.
    Free(Option<u16>),
    Used(ConntrackEntry),
}

#[derive(Default)]
struct FlowChunk {
    slots: Vec<FlowSlot>,
    free: Option<u16>,
    used: usize,
}

#[derive(Default)]
pub(super) struct FlowSlab {
    chunks: Vec<FlowChunk>,
    /// Chunks with free slots.
    chunks_with_space: BTreeSet<u32>,
    len: usize,
}

impl FlowSlab {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// All ids are below this.
    pub(super) fn end(&self) -> FlowIndex {
        let Some((last, before)) = self.chunks.split_last() else { return 0 };
        (before.len() * FLOWS_PER_CHUNK + last.slots.len()) as FlowIndex
    }

    pub(super) fn get(&self, id: FlowIndex) -> Option<&ConntrackEntry> {
        let chunk = self.chunks.get(id as usize / FLOWS_PER_CHUNK)?;
        match chunk.slots.get(id as usize % FLOWS_PER_CHUNK)? {
            FlowSlot::Used(flow) => Some(flow),
            FlowSlot::Free(_) => None,
        }
    }

    pub(super) fn get_mut(&mut self, id: FlowIndex) -> Option<&mut ConntrackEntry> {
        let chunk = self.chunks.get_mut(id as usize / FLOWS_PER_CHUNK)?;
        match chunk.slots.get_mut(id as usize % FLOWS_PER_CHUNK)? {
            FlowSlot::Used(flow) => Some(flow),
            FlowSlot::Free(_) => None,
        }
    }

    /// Inserts a flow into the first chunk with a free slot.
    pub(super) fn insert(&mut self, flow: ConntrackEntry) -> FlowIndex {
        let first = self.chunks_with_space.first().copied().unwrap_or_else(|| {
            let number = self.chunks.len() as u32;
            self.chunks.push(FlowChunk { slots: Vec::with_capacity(FLOWS_PER_CHUNK), free: None, used: 0 });
            self.chunks_with_space.insert(number);
            number
        });
        let chunk = &mut self.chunks[first as usize];
        let at = chunk.insert(flow);
        if chunk.used == FLOWS_PER_CHUNK {
            self.chunks_with_space.remove(&first);
        }
        self.len += 1;
        first * FLOWS_PER_CHUNK as u32 + at
    }

    pub(super) fn remove(&mut self, id: FlowIndex) -> Option<ConntrackEntry> {
        let number = id / FLOWS_PER_CHUNK as u32;
        let flow = self.chunks.get_mut(number as usize)?.remove(id as usize % FLOWS_PER_CHUNK)?;
        self.len -= 1;
        self.chunks_with_space.insert(number);
        while self.chunks.last().is_some_and(|chunk| chunk.used == 0) {
            self.chunks.pop();
            self.chunks_with_space.remove(&(self.chunks.len() as u32));
        }
        Some(flow)
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        let slots: usize = self.chunks.iter().map(|chunk| chunk.slots.capacity()).sum();
        slots * size_of::<FlowSlot>() + self.chunks.capacity() * size_of::<FlowChunk>()
    }
}

impl FlowChunk {
    fn insert(&mut self, flow: ConntrackEntry) -> u32 {
        self.used += 1;
        let Some(at) = self.free else {
            self.slots.push(FlowSlot::Used(flow));
            return self.slots.len() as u32 - 1;
        };
        let slot = &mut self.slots[usize::from(at)];
        if let FlowSlot::Free(next) = slot {
            self.free = *next;
        }
        *slot = FlowSlot::Used(flow);
        at.into()
    }

    fn remove(&mut self, at: usize) -> Option<ConntrackEntry> {
        let slot = self.slots.get_mut(at).filter(|slot| matches!(slot, FlowSlot::Used(_)))?;
        let free = std::mem::replace(slot, FlowSlot::Free(self.free));
        self.free = Some(at as u16);
        self.used -= 1;
        match free {
            FlowSlot::Used(flow) => Some(flow),
            FlowSlot::Free(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flow_takes_no_more_than_it_must() {
        assert!(size_of::<FlowSlot>() <= 128, "{}", size_of::<FlowSlot>());
    }
}
