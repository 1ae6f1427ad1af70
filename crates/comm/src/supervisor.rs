//! Supervision of child processes.
