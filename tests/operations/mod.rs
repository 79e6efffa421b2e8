//! What an operator sees and installs.

mod logging;
mod outages;
