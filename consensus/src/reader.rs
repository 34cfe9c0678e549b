//! A cursor for layouts of variable length.

use wire::layout::Fixed;

/// Reads little-endian fields one after another. Each method returns `None` if the bytes end too early.
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    pub(crate) fn take_rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    fn number<T: Fixed>(&mut self) -> Option<T> {
        self.take(T::BYTES).map(T::read)
    }

    pub(crate) fn u8(&mut self) -> Option<u8> {
        self.number()
    }

    pub(crate) fn u16(&mut self) -> Option<u16> {
        self.number()
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.number()
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.number()
    }

    /// Also returns `None` unless the bytes are UTF-8.
    pub(crate) fn text(&mut self, len: usize) -> Option<String> {
        String::from_utf8(self.take(len)?.to_vec()).ok()
    }
}
