//! Which thread serves which image. All connections to an image meet on one thread, as one client has to hold it and to order its
//! changes. Only handshakes look here.

use client::Pin;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// Names from which on those without a connection are forgotten. Until then a name keeps its thread, which may still be giving the
/// image back when the next client comes.
const NAMES_MAX: usize = 4096;

/// An image's thread. While a connection has this, the image counts as load there.
#[derive(Clone, Debug)]
pub struct Route(Arc<usize>);

impl Route {
    /// The thread's number.
    pub fn thread(&self) -> usize {
        *self.0
    }

    fn is_used(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

/// The routes of one service, shared by its threads.
#[derive(Clone)]
pub struct Routes {
    threads: usize,
    by_name: Arc<Mutex<BTreeMap<String, Route>>>,
}

impl Routes {
    /// For this many threads.
    pub fn new(threads: usize) -> Self {
        Self { threads, by_name: Arc::default() }
    }

    /// The route of an export. A new one leads to the thread with the fewest images in use.
    pub fn find(&self, export: &str) -> Route {
        let (name, _) = Pin::split(export);
        let mut by_name = self.by_name.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(route) = by_name.get(name) {
            return route.clone();
        }
        if by_name.len() >= NAMES_MAX {
            by_name.retain(|_, route| route.is_used());
        }

        let load = |thread: &usize| {
            let routes = by_name.values().filter(|route| route.thread() == *thread);
            (routes.clone().filter(|route| route.is_used()).count(), routes.count())
        };
        // The first thread comes last, as it also accepts connections and serves the pages.
        let route = Route(Arc::new((0..self.threads).rev().min_by_key(load).unwrap_or(0)));
        if name.len() <= crate::limits::STRING_BYTES_MAX {
            by_name.insert(name.to_owned(), route.clone());
        }
        route
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_spread_and_one_in_use_keeps_its_thread() {
        let routes = Routes::new(3);
        let used = ["a", "b", "c", "d"].map(|name| routes.find(name));
        assert_eq!(used.each_ref().map(Route::thread), [2, 1, 0, 2]);

        for name in 0..NAMES_MAX {
            routes.find(&name.to_string());
        }
        assert!(routes.by_name.lock().unwrap().len() < 10);
        assert_eq!(routes.find("d/000000ab-17-2").thread(), 2);
    }
}
