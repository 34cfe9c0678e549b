//! Disk operations on the region. Those for which the environment has no room wait here, in order.

use super::blocks::Geometry;
use crate::bounds::IO_BYTES_MAX;
use crate::error::MetaError;
use reactor::{DiskIndex, DiskOp, Env, IoBuf, Token};
use std::collections::VecDeque;
use wire::BLOCK_BYTES;

/// The bits of a token that belong to the owner of the voter.
const OWNER_TOKEN_MASK: u64 = !(u32::MAX as u64);

/// Where the region lies.
#[derive(Clone, Copy, Debug)]
pub struct RegionLocation {
    pub disk: DiskIndex,
    pub offset: u64,
    pub len: u64,
    /// The owner's bits of every token.
    pub tokens: u64,
}

/// Submits operations, whose offsets count from the start of the region.
#[derive(Debug)]
pub struct RegionIo {
    location: RegionLocation,
    last_number: u32,
    backlog: VecDeque<(DiskOp, Token)>,
}

impl RegionIo {
    /// Tokens begin at random, since operations of an earlier opening may still be in flight.
    pub fn new(env: &mut dyn Env, location: RegionLocation) -> Self {
        Self { location, last_number: env.random() as u32, backlog: VecDeque::new() }
    }

    pub fn geometry(&self) -> Geometry {
        Geometry::of_region(self.location.len)
    }

    fn submit(&mut self, env: &mut dyn Env, op: DiskOp) -> Token {
        self.last_number = self.last_number.wrapping_add(1);
        let token = Token(self.location.tokens & OWNER_TOKEN_MASK | u64::from(self.last_number));

        self.backlog.push_back((op, token));
        self.submit_backlog(env);
        token
    }

    pub fn submit_backlog(&mut self, env: &mut dyn Env) {
        while let Some((op, token)) = self.backlog.pop_front() {
            if let Err((_, op)) = env.submit(self.location.disk, op, token) {
                self.backlog.push_front((op, token));
                return;
            }
        }
    }

    /// Those of the unfinished operations that have reached the device.
    pub fn in_flight<'a>(&self, unfinished: impl Iterator<Item = &'a Token>) -> Vec<Token> {
        unfinished.copied().filter(|token| self.backlog.iter().all(|(_, waiting)| waiting != token)).collect()
    }

    pub fn read(&mut self, env: &mut dyn Env, offset: u64, len: usize) -> Result<Token, MetaError> {
        let buf = allocate(env, len)?;
        Ok(self.submit(env, DiskOp::Read { offset: self.location.offset + offset, buf }))
    }

    /// The bytes are durable when the write completes.
    pub fn write(&mut self, env: &mut dyn Env, offset: u64, bytes: &[u8]) -> Result<Token, MetaError> {
        let mut buf = allocate(env, bytes.len())?;
        buf.as_mut_slice().ok_or(MetaError::NoBuffers)?.copy_from_slice(bytes);

        let op = DiskOp::Write { offset: self.location.offset + offset, bufs: vec![buf], durable: true };
        Ok(self.submit(env, op))
    }

    /// Writes consecutive log blocks. That takes several operations if they are many, or if the ring wraps.
    pub fn write_ring(
        &mut self,
        env: &mut dyn Env,
        first: u64,
        bytes: &[u8],
    ) -> Result<Vec<Token>, MetaError> {
        let geometry = self.geometry();
        let bytes_to_end = (geometry.ring_blocks - first % geometry.ring_blocks) as usize * BLOCK_BYTES;
        let (straight, wrapped) = bytes.split_at(bytes_to_end.min(bytes.len()));

        let mut tokens = Vec::new();
        let mut number = first;
        for piece in straight.chunks(IO_BYTES_MAX).chain(wrapped.chunks(IO_BYTES_MAX)) {
            tokens.push(self.write(env, geometry.ring_offset(number), piece)?);
            number += (piece.len() / BLOCK_BYTES) as u64;
        }
        Ok(tokens)
    }

    pub fn flush(&mut self, env: &mut dyn Env) -> Token {
        self.submit(env, DiskOp::Flush)
    }
}

fn allocate(env: &mut dyn Env, len: usize) -> Result<IoBuf, MetaError> {
    // The arena belongs to the data path. When it is exhausted, consensus must continue anyway.
    env.alloc(len).or_else(|_| IoBuf::heap(len)).map_err(|_| MetaError::NoBuffers)
}
