//! Background work leaves clients their room, says why it waits, and can be cancelled.
