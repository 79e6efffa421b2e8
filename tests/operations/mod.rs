//! What an operator sees and installs.

mod earlier_releases;
mod logging;
mod outages;
