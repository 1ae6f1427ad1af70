//! Integration tests for all cluster backends, in one binary so that they link once.

mod hosts;
mod many_ranks;
mod ports;
mod processes;
mod services;
mod sim;
mod stall_detection;
mod timeouts;
