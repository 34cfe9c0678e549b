//! Serves one HTTP connection, from its handshake to its end.

use crate::bounds::{BUFFER_BYTES, LINGER_TIME, RECEIVE_TIME, SEND_TIME};
use crate::tls::Tls;
use futures_util::future::{Either, select};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::cell::Cell;
use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep, timeout};
use tokio_rustls::server::TlsStream;

const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
/// The content type of a TLS record that belongs to the handshake. It is the first byte that a TLS client sends.
const TLS_HANDSHAKE_RECORD: u8 = 0x16;

/// Why the requests of a connection are to be refused. Such a connection ends after its first request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RejectReason {
    TooManyConnections,
    /// The port speaks TLS, and the client does not.
    NotTls,
}

/// Handles the requests of connections.
pub trait RequestHandler {
    /// The body of a response.
    type Body: Body<Error: std::error::Error + Send + Sync> + 'static;

    /// The server's certificate, if it speaks TLS.
    fn tls(&self) -> Option<&Tls>;

    fn respond(
        self: Rc<Self>,
        request: hyper::Request<Incoming>,
        link: Rc<ConnectionState>,
    ) -> impl Future<Output = hyper::Response<Self::Body>>;
}

/// The state that a connection's requests share with its socket.
pub struct ConnectionState {
    /// The client's address.
    pub peer: IpAddr,
    /// The address that the client has connected to.
    pub local: IpAddr,
    pub reject_reason: Option<RejectReason>,
    /// A handler sets this if it responds before the end of the request's body, so that the client may still be sending.
    pub has_unread: Cell<bool>,
    /// The rest of a `100 Continue` that has to be sent before the next response.
    pending_continue: Cell<&'static [u8]>,
    /// Whether a response is waiting for the client to read.
    is_stalled: Cell<bool>,
}

/// Serves requests until the connection ends. When `closing` resolves, it finishes the request in flight and closes.
pub async fn serve_connection(
    stream: TcpStream,
    handler: Rc<impl RequestHandler>,
    is_over_limit: bool,
    closing: impl Future<Output = ()>,
) {
    let reject_reason = if is_over_limit { Some(RejectReason::TooManyConnections) } else { None };
    // The setup fails if the client has already gone, and then there is nobody to tell.
    let Ok(mut link) = set_up(&stream, reject_reason) else { return };

    let mut closing = pin!(closing);
    let Some(tls) = handler.tls().cloned() else {
        return serve_http(stream, handler, link, closing).await;
    };

    let handshake = pin!(timeout(receive_timeout(&link), accept_tls(stream, &tls)));
    let transport = match select(handshake, &mut closing).await {
        Either::Left((Ok(Ok(transport)), _)) => transport,
        // The handshake has failed or timed out, or the server is closing.
        _ => return,
    };

    match transport {
        Transport::Tls(stream) => serve_http(stream, handler, link, closing).await,
        Transport::Plain(stream) => {
            link.reject_reason = Some(RejectReason::NotTls);
            serve_http(stream, handler, link, closing).await;
        }
    }
}

fn set_up(stream: &TcpStream, reject_reason: Option<RejectReason>) -> io::Result<ConnectionState> {
    let peer = stream.peer_addr()?.ip().to_canonical();
    let local = stream.local_addr()?.ip().to_canonical();
    stream.set_nodelay(true)?;

    Ok(ConnectionState {
        peer,
        local,
        reject_reason,
        has_unread: Cell::new(false),
        pending_continue: Cell::new(&[]),
        is_stalled: Cell::new(false),
    })
}

fn receive_timeout(link: &ConnectionState) -> Duration {
    if link.reject_reason.is_some() { LINGER_TIME } else { RECEIVE_TIME }
}

#[allow(clippy::large_enum_variant, reason = "it is only returned, and unpacked at once")]
enum Transport {
    Tls(TlsStream<TcpStream>),
    Plain(TcpStream),
}

/// Performs the handshake. A client that does not begin one keeps its plain stream, so that it can be told of its mistake.
async fn accept_tls(stream: TcpStream, tls: &Tls) -> io::Result<Transport> {
    let mut first_byte = [0];
    stream.peek(&mut first_byte).await?;
    if first_byte != [TLS_HANDSHAKE_RECORD] {
        return Ok(Transport::Plain(stream));
    }

    Ok(Transport::Tls(tls.acceptor().accept(stream).await?))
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
    handler: Rc<impl RequestHandler>,
    link: ConnectionState,
    closing: impl Future<Output = ()> + Unpin,
) where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let link = Rc::new(link);
    let mut socket = Socket { stream, link: link.clone(), send_deadline: None };

    let service = service_fn(|request: hyper::Request<Incoming>| {
        if needs_own_continue(&request) && !link.is_stalled.get() {
            link.pending_continue.set(CONTINUE);
        }

        let handler = handler.clone();
        let link = link.clone();
        async move { Ok::<_, Infallible>(handler.respond(request, link).await) }
    });

    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .max_buf_size(BUFFER_BYTES)
        .half_close(true)
        .keep_alive(link.reject_reason.is_none())
        .header_read_timeout(receive_timeout(&link));

    let result = {
        let mut connection = pin!(builder.serve_connection(TokioIo::new(&mut socket), service));
        match select(&mut connection, closing).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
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

/// Discards the client's input. Closing while data arrives would reset the connection, and the client would lose the response.
async fn drain(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<()> {
    stream.shutdown().await?;
    tokio::io::copy(stream, &mut tokio::io::sink()).await?;
    Ok(())
}

/// A stream that gives up on a client that does not read.
struct Socket<S> {
    stream: S,
    link: Rc<ConnectionState>,
    /// This timer runs only while a write is blocked.
    send_deadline: Option<Pin<Box<Sleep>>>,
}

impl<S: AsyncWrite + Unpin> Socket<S> {
    fn poll_send_continue(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let pending = self.link.pending_continue.get();
            if pending.is_empty() {
                return Poll::Ready(Ok(()));
            }

            let sent = ready!(Pin::new(&mut self.stream).poll_write(cx, pending))?;
            match pending.get(sent..) {
                Some(rest) if sent > 0 => self.link.pending_continue.set(rest),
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

        self.link.is_stalled.set(outcome.is_pending());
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
