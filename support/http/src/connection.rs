//! Serves one HTTP connection, from its handshake to its end.

use crate::bounds::{BUFFER_BYTES, LINGER_TIME, RECEIVE_TIME, SEND_TIME};
use crate::evictable::EvictableStream;
use crate::table::{ConnectionGroup, ConnectionSlot};
use crate::tls::Tls;
use futures_util::future::{Either, select};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::cell::Cell;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep, timeout};
use tokio_rustls::server::TlsStream;

const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
/// The content type of a TLS record that belongs to the handshake. It is the first byte that a TLS client sends.
const TLS_HANDSHAKE_RECORD: u8 = 0x16;

/// Why a request is to be refused. Its connection ends after the response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RejectReason {
    /// Too many connections have a request in flight.
    TooManyConnections,
    /// The port speaks TLS, and the client does not.
    NotTls,
}

/// Handles the requests of connections.
pub trait RequestHandler {
    /// The body of a response.
    type Body: Body<Error: std::error::Error + Send + Sync> + Unpin + 'static;

    /// The server's certificate, if it speaks TLS.
    fn tls(&self) -> Option<&Tls>;

    /// The share of the connection table that a request takes from.
    fn group_of(&self, _request: &hyper::Request<Incoming>) -> ConnectionGroup {
        ConnectionGroup::default()
    }

    fn respond(
        self: Rc<Self>,
        request: hyper::Request<Incoming>,
        link: Rc<ConnectionState>,
    ) -> impl Future<Output = hyper::Response<Self::Body>>;
}

/// What a request's handler knows of the connection.
pub struct ConnectionState {
    /// The client's address.
    pub peer: IpAddr,
    /// The address that the client has connected to.
    pub local: IpAddr,
    pub reject_reason: Option<RejectReason>,
    /// A handler sets this if it responds before the end of the request's body, so that the client may still be sending.
    pub has_unread: Cell<bool>,
}

impl ConnectionState {
    fn rejecting(&self, reason: RejectReason) -> Self {
        Self { reject_reason: Some(reason), has_unread: Cell::new(false), ..*self }
    }
}

/// The state that a connection's responses share with its socket.
#[derive(Default)]
struct SendState {
    /// The rest of a `100 Continue` that has to be sent before the next response.
    pending_continue: Cell<&'static [u8]>,
    /// Whether a response is waiting for the client to read.
    is_stalled: Cell<bool>,
    /// The requests whose responses hyper has not taken in full. With pipelining there can be two.
    unanswered: Cell<usize>,
}

impl SendState {
    fn has_sent_all(&self) -> bool {
        self.unanswered.get() == 0 && !self.is_stalled.get()
    }
}

/// Counts a request as unanswered until it is dropped.
struct RequestGuard(Rc<SendState>);

impl RequestGuard {
    fn new(sending: &Rc<SendState>) -> Self {
        sending.unanswered.set(sending.unanswered.get() + 1);
        Self(sending.clone())
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.unanswered.set(self.0.unanswered.get() - 1);
    }
}

/// A response's body, which hyper drops when it has taken the last frame.
struct GuardedBody<B> {
    body: B,
    _request: RequestGuard,
}

impl<B: Body + Unpin> Body for GuardedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Serves requests until the connection ends or is evicted. When `closing` resolves, it finishes the request in flight and closes.
pub async fn serve_connection(
    stream: TcpStream,
    slot: ConnectionSlot,
    handler: Rc<impl RequestHandler>,
    closing: impl Future<Output = ()>,
) {
    // The setup fails if the client has already gone, and then there is nobody to tell.
    let Ok(link) = set_up(&stream) else { return };
    let slot = Rc::new(slot);
    let stream = EvictableStream { stream, slot: slot.clone() };

    let mut closing = pin!(closing);
    let Some(tls) = handler.tls().cloned() else {
        return serve_http(stream, &slot, handler, link, closing).await;
    };

    // The state of TLS is large, and is boxed so that plain connections do not have to carry it.
    let handshake = Box::pin(timeout(RECEIVE_TIME, accept_tls(stream, &tls)));
    let transport = match select(handshake, &mut closing).await {
        Either::Left((Ok(Ok(transport)), _)) => transport,
        // The handshake has failed or timed out, or the server is closing.
        _ => return,
    };

    match transport {
        Transport::Tls(stream) => serve_http(stream, &slot, handler, link, closing).await,
        Transport::Plain(stream) => {
            serve_http(stream, &slot, handler, link.rejecting(RejectReason::NotTls), closing).await;
        }
    }
}

fn set_up(stream: &TcpStream) -> io::Result<ConnectionState> {
    let peer = stream.peer_addr()?.ip().to_canonical();
    let local = stream.local_addr()?.ip().to_canonical();
    stream.set_nodelay(true)?;

    Ok(ConnectionState { peer, local, reject_reason: None, has_unread: Cell::new(false) })
}

enum Transport {
    Tls(Box<TlsStream<EvictableStream>>),
    Plain(EvictableStream),
}

/// Performs the handshake. A client that does not begin one keeps its plain stream, so that it can be told of its mistake.
async fn accept_tls(stream: EvictableStream, tls: &Tls) -> io::Result<Transport> {
    if stream.peek().await? != Some(TLS_HANDSHAKE_RECORD) {
        return Ok(Transport::Plain(stream));
    }

    Ok(Transport::Tls(Box::new(tls.acceptor().accept(stream).await?)))
}

/// hyper sends no `100 Continue` for an empty body. Clients that wait for it then misread the next response.
fn needs_own_continue(request: &hyper::Request<Incoming>) -> bool {
    request.body().is_end_stream()
        && request
            .headers()
            .get("expect")
            .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

async fn serve_http<S>(
    stream: S,
    slot: &ConnectionSlot,
    handler: Rc<impl RequestHandler>,
    link: ConnectionState,
    mut closing: impl Future<Output = ()> + Unpin,
) where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let link = Rc::new(link);
    let sending = Rc::new(SendState::default());
    let mut socket = Socket { stream, sending: sending.clone(), send_deadline: None };

    let service = service_fn(|request: hyper::Request<Incoming>| {
        if needs_own_continue(&request) && !sending.is_stalled.get() {
            sending.pending_continue.set(CONTINUE);
        }

        let request_link = if slot.try_set_busy(handler.group_of(&request)) {
            link.clone()
        } else {
            // The request's body will not be read.
            link.has_unread.set(true);
            Rc::new(link.rejecting(RejectReason::TooManyConnections))
        };

        // hyper keeps the memory of this future for as long as the connection is open. With the box, an idle one has little.
        Box::pin(respond(handler.clone(), request, request_link, RequestGuard::new(&sending)))
    });

    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .max_buf_size(BUFFER_BYTES)
        .half_close(true)
        .header_read_timeout(RECEIVE_TIME);

    let result = {
        let mut connection = pin!(builder.serve_connection(TokioIo::new(&mut socket), service));
        let mut is_closing = false;

        poll_fn(|cx| {
            let mut progress = connection.as_mut().poll(cx);
            if progress.is_pending() && !is_closing && Pin::new(&mut closing).poll(cx).is_ready() {
                is_closing = true;
                connection.as_mut().graceful_shutdown();
                progress = connection.as_mut().poll(cx);
            }

            // hyper tries to write all that it has taken before it waits.
            if slot.is_busy() && (progress.is_ready() || sending.has_sent_all()) {
                slot.set_idle();
            }
            progress
        })
        .await
    };

    let may_still_send = match result {
        Ok(()) => link.has_unread.get(),
        Err(error) => error.is_parse(),
    };
    if may_still_send {
        // The connection is closed next, whether the client has finished, failed or timed out.
        let _ = timeout(LINGER_TIME, drain(&mut socket.stream)).await;
    }
}

async fn respond<H: RequestHandler>(
    handler: Rc<H>,
    request: hyper::Request<Incoming>,
    link: Rc<ConnectionState>,
    guard: RequestGuard,
) -> Result<hyper::Response<GuardedBody<H::Body>>, Infallible> {
    let is_rejected = link.reject_reason.is_some();
    let mut response = handler.respond(request, link).await;
    if is_rejected {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }

    Ok(response.map(|body| GuardedBody { body, _request: guard }))
}

/// Discards the client's input. Closing while data arrives would reset the connection, and the client would lose the response.
async fn drain(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<()> {
    stream.shutdown().await?;
    tokio::io::copy(stream, &mut tokio::io::sink()).await?;
    Ok(())
}

/// A stream that gives up on a client that does not read.
struct Socket<S> {
    stream: S,
    sending: Rc<SendState>,
    /// This timer runs only while a write is blocked.
    send_deadline: Option<Pin<Box<Sleep>>>,
}

impl<S: AsyncWrite + Unpin> Socket<S> {
    fn poll_send_continue(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let pending = self.sending.pending_continue.get();
            if pending.is_empty() {
                return Poll::Ready(Ok(()));
            }

            let sent = ready!(Pin::new(&mut self.stream).poll_write(cx, pending))?;
            match pending.get(sent..) {
                Some(rest) if sent > 0 => self.sending.pending_continue.set(rest),
                _ => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            }
        }
    }

    /// Polls a write, after any pending `100 Continue`. It fails once it has been blocked for [`SEND_TIME`].
    fn poll_send<T>(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let outcome = match self.poll_send_continue(cx) {
            Poll::Ready(Ok(())) => write(Pin::new(&mut self.stream), cx),
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Pending => Poll::Pending,
        };

        self.sending.is_stalled.set(outcome.is_pending());
        if outcome.is_ready() {
            self.send_deadline = None;
            return outcome;
        }

        let deadline = self.send_deadline.get_or_insert_with(|| Box::pin(sleep(SEND_TIME)));
        ready!(deadline.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Socket<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().poll_send(cx, |stream, cx| stream.poll_write(cx, buf))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll_send(cx, |stream, cx| stream.poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_send(cx, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_send(cx, AsyncWrite::poll_shutdown)
    }
}
