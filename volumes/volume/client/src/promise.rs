//! A result that a task waits for. The task cancels its request by dropping the future.

use futures_channel::oneshot;

/// The sending half of [`promise`].
pub struct Promise<T>(oneshot::Sender<T>);

/// Returns a promise, and the future that it resolves.
pub fn promise<T>() -> (Promise<T>, impl Future<Output = T>) {
    let (sender, receiver) = oneshot::channel();
    let future = async move {
        match receiver.await {
            Ok(value) => value,
            // A promise that is still awaited is dropped only with its gateway, whose tasks are dropped next.
            Err(oneshot::Canceled) => std::future::pending().await,
        }
    };
    (Promise(sender), future)
}

impl<T> Promise<T> {
    pub fn resolve(self, value: T) {
        // This fails only if the caller has stopped waiting.
        let _ = self.0.send(value);
    }

    pub fn is_awaited(&self) -> bool {
        !self.0.is_canceled()
    }
}
