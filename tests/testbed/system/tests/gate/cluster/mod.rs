//! Nodes: how they found a cluster, join it, vote, die and leave.

mod ansible_wait;
mod backends;
mod bad_input;
mod changes;
mod cluster_network;
mod descriptors;
mod drain;
mod founding;
mod joining;
mod known_failures;
mod large_hosts;
mod locks;
mod memlock;
mod opening;
mod rig;
mod settings;
mod single_node;
mod stalls;
mod tcp;
mod three_nodes;
mod voters;
