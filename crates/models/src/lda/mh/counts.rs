//! Per-document hash tables of topic counts, with constant-time access.

use dunlin::table::prefetch;

/// The sentinel for no topic. All topics are smaller.
pub(super) const NO_TOPIC: u16 = u16::MAX;

/// The sentinel for an empty slot. A slot stores its topic in the upper 16 bits and its count in the lower
/// 16.
const EMPTY_SLOT: u32 = u32::MAX;

/// The location of a document's tokens and slots.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) start: u32,
    pub(super) length: u32,
    /// The offset of the document's counts in `Counts::slots` or `Counts::dense_counts`.
    first_slot: u32,
    /// The slot count (a power of two) minus 1, or 0 if the document's counts need more than 16 bits.
    mask: u32,
}

/// The counts n_dk of a block's documents.
#[derive(Clone, Debug)]
pub(super) struct Counts {
    pub(super) spans: Vec<Span>,
    /// The hash tables of all documents, concatenated. They use linear probing: the search for topic k starts
    /// at k modulo the document's slot count.
    ///
    /// Slots are never freed. A document has either more than two slots per token or at least one slot per
    /// topic. In the first case a search always ends, because each token occupies at most two slots during a
    /// sweep: one for its old topic and one for its new topic. In the second case there are no collisions.
    slots: Vec<u32>,
    /// Counts by topic of the documents with more than 65535 tokens.
    dense_counts: Vec<u32>,
}

impl Counts {
    /// Builds the counts of documents with the given `lengths`, whose assignments are concatenated in
    /// `assignments`.
    pub(super) fn new(lengths: &[usize], assignments: &[u16], topics: usize) -> Counts {
        let mut counts =
            Counts { spans: Vec::with_capacity(lengths.len()), slots: Vec::new(), dense_counts: Vec::new() };
        let mut start = 0;
        for length in lengths.iter().copied() {
            let mut span = Span { start: start as u32, length: length as u32, first_slot: 0, mask: 0 };
            if length > usize::from(u16::MAX) {
                span.first_slot = counts.dense_counts.len() as u32;
                counts.dense_counts.resize(counts.dense_counts.len() + topics, 0);
            } else {
                let size = (2 * length + 1).min(topics).next_power_of_two().max(2);
                (span.first_slot, span.mask) = (counts.slots.len() as u32, size as u32 - 1);
                counts.slots.resize(counts.slots.len() + size, EMPTY_SLOT);
            }
            counts.spans.push(span);
            assignments[start..start + length].iter().for_each(|topic| counts.increment(span, *topic));
            start += length;
        }
        counts
    }

    /// Returns the index and contents of the slot that holds, or would hold, `topic`.
    #[inline(always)]
    fn find(&self, span: Span, topic: u16) -> (usize, u32) {
        let mut probe = u32::from(topic) & span.mask;
        loop {
            let index = (span.first_slot + probe) as usize;
            let slot = self.slots[index];
            if slot >> 16 == u32::from(topic) || slot == EMPTY_SLOT {
                return (index, slot);
            }
            probe = (probe + 1) & span.mask;
        }
    }

    /// Returns the count of a topic.
    #[inline(always)]
    pub(super) fn get(&self, span: Span, topic: u16) -> u32 {
        if span.mask == 0 {
            return self.dense_counts[span.first_slot as usize + usize::from(topic)];
        }
        let (_, slot) = self.find(span, topic);
        if slot == EMPTY_SLOT { 0 } else { slot & 0xffff }
    }

    /// Decrements a positive count.
    #[inline(always)]
    pub(super) fn decrement(&mut self, span: Span, topic: u16) {
        if span.mask == 0 {
            self.dense_counts[span.first_slot as usize + usize::from(topic)] -= 1;
            return;
        }
        let (index, _) = self.find(span, topic);
        self.slots[index] -= 1;
    }

    /// Increments a count.
    #[inline(always)]
    pub(super) fn increment(&mut self, span: Span, topic: u16) {
        if span.mask == 0 {
            self.dense_counts[span.first_slot as usize + usize::from(topic)] += 1;
            return;
        }
        let (index, slot) = self.find(span, topic);
        self.slots[index] = if slot == EMPTY_SLOT { u32::from(topic) << 16 } else { slot } + 1;
    }

    /// Prefetches the first slot for `topic`.
    #[inline(always)]
    pub(super) fn prefetch(&self, span: Span, topic: u16) {
        if let Some(slots) = self.slots.get((span.first_slot + (u32::from(topic) & span.mask)) as usize..) {
            prefetch(slots);
        }
    }
}
