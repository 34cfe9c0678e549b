//! A set of slots or other small numbers, at one bit each.

/// Slots, which are taken out in turn.
#[derive(Default)]
pub(crate) struct SlotSet {
    words: Vec<u64>,
    len: u64,
    /// The word to look at next.
    word: usize,
}

impl SlotSet {
    #[inline]
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    pub(crate) fn bytes(&self) -> usize {
        self.words.capacity() * size_of::<u64>()
    }

    /// The slots below `end`, and the rest of their last word.
    pub(crate) fn all_below(end: u32) -> Self {
        let words = vec![u64::MAX; end.div_ceil(64) as usize];
        Self { len: 64 * words.len() as u64, words, word: 0 }
    }

    pub(crate) fn contains(&self, slot: u32) -> bool {
        self.words.get(slot as usize / 64).is_some_and(|word| word >> (slot % 64) & 1 == 1)
    }

    /// Moves all slots of another set here.
    pub(crate) fn append(&mut self, other: &mut Self) {
        self.words.resize(self.words.len().max(other.words.len()), 0);
        for (word, added) in self.words.iter_mut().zip(&mut other.words) {
            self.len += u64::from((*added & !*word).count_ones());
            *word |= std::mem::take(added);
        }
        other.len = 0;
    }

    #[inline]
    pub(crate) fn insert(&mut self, slot: u32) {
        let at = slot as usize / 64;
        let bit = 1 << (slot % 64);
        if at >= self.words.len() {
            self.words.resize(at + 1, 0);
        }
        if let Some(word) = self.words.get_mut(at) {
            self.len += u64::from(*word & bit == 0);
            *word |= bit;
        }
    }

    pub(crate) fn remove(&mut self, slot: u32) {
        let bit = 1 << (slot % 64);
        if let Some(word) = self.words.get_mut(slot as usize / 64) {
            self.len -= u64::from(*word & bit != 0);
            *word &= !bit;
        }
    }

    pub(crate) fn take(&mut self) -> Option<u32> {
        self.len = self.len.checked_sub(1)?;
        let mut round = (self.word..self.words.len()).chain(0..self.word);
        self.word = round.find(|at| self.words.get(*at).is_some_and(|word| *word != 0))?;
        let word = self.words.get_mut(self.word)?;
        let slot = self.word as u32 * 64 + word.trailing_zeros();
        *word &= *word - 1;
        Some(slot)
    }

    pub(crate) fn take_lowest(&mut self) -> Option<u32> {
        self.word = 0;
        self.take()
    }

    /// Continues with the next word, so that slots which come back at once do not keep the others waiting.
    pub(crate) fn pass(&mut self) {
        self.word = (self.word + 1).min(self.words.len());
    }
}
