//! Images through `drystone attach`: NBD and vhost-user.

mod admissions;
mod coded;
mod event_index;
mod fencing;
mod nbd;
mod protocols;
mod queues;
mod reconnecting;
mod refusals;
mod sharing;
mod sockets;
mod threads;
mod tls;
