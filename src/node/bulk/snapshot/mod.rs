//! Runs the state machines of `ratoon_core::transfer` over the bulk transport.

mod disk;
mod receiver;
mod request;
mod sender;
#[cfg(test)]
mod tests;

pub use receiver::BulkReceiver;
pub use sender::BulkSender;
