//! NBD and vhost-user behave as their specifications say.
