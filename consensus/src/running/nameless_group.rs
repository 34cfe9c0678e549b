//! What a leader does for a group that release 0.1.0 has founded, which wrote no first state.

use super::Running;
use crate::codec::{Op, RequestId};
use crate::group::{GROUP_KEY, Group};
use reactor::Env;
use wire::control::Write;

impl Running {
    /// Gives an identity to a group that an older version has founded.
    pub(super) fn ensure_group_identity(&mut self, env: &mut dyn Env) {
        if self.machine.kv().get(GROUP_KEY).is_none() {
            let put = Write::Put { key: GROUP_KEY.to_owned(), value: Group::random(env).json(), lease: None };
            self.propose(RequestId::LEADER, Op::writing(vec![put]));
        }
    }
}
