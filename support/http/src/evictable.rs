//! A socket that fails once its connection has been evicted from the table.

use crate::table::ConnectionSlot;
use rustix::net::{RecvFlags, recv};
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Whatever an idle connection waits for is a read: a handshake, the next request, or the client's end after an error. So a read
/// is where it learns of its eviction.
pub(crate) struct EvictableStream {
    pub stream: TcpStream,
    pub slot: Rc<ConnectionSlot>,
}

impl EvictableStream {
    /// Waits for the first byte, and leaves it unread. Returns `None` at the end of the stream.
    pub async fn peek(&self) -> io::Result<Option<u8>> {
        let mut byte = [0];
        let length = poll_fn(|cx| match self.stream.poll_peek(cx, &mut ReadBuf::new(&mut byte)) {
            Poll::Pending => self.poll_eviction(cx).map(Err),
            ready => ready,
        });
        Ok(if length.await? > 0 { Some(byte[0]) } else { None })
    }

    fn poll_eviction(&self, cx: &Context<'_>) -> Poll<io::Error> {
        if !self.slot.is_evicted(cx.waker()) {
            return Poll::Pending;
        }

        // The kernel may have a request of which Tokio has not heard yet. It will, and then wakes this task.
        match recv(&self.stream, &mut [0], RecvFlags::PEEK | RecvFlags::DONTWAIT) {
            Ok((_, 1..)) => Poll::Pending,
            _ => Poll::Ready(io::ErrorKind::ConnectionAborted.into()),
        }
    }
}

impl AsyncRead for EvictableStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Poll::Ready(result) = Pin::new(&mut self.stream).poll_read(cx, buf) else {
            return self.poll_eviction(cx).map(Err);
        };

        // A client in the middle of its handshake or its headers is the last that should be evicted.
        if !self.slot.is_busy() {
            self.slot.set_idle();
        }
        Poll::Ready(result)
    }
}

impl AsyncWrite for EvictableStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
