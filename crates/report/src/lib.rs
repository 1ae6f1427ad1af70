//! Text, JSON and HTML reports on Dunlin runs.
//!
//! Reports on a run are built only from its event log and ledger, so they work the same way for active and
//! finished runs. Start with [`RunReport`], which [`dashboard`] shows as a live page. The other reports cover strategy comparisons
//! ([`comparison`]), spot costs ([`audit`]), availability traces ([`trace`]), policy replays
//! ([`replay`]), layout decisions ([`plan`]) and simulated throughput ([`profile`]).
//! [`predictions`] prints the output of trained models. HTML reports are single files with no external
//! resources.

pub mod audit;
pub mod comparison;
pub mod format;
mod html;
mod join_log;
mod ledger;
mod log_reader;
pub mod output;
pub mod plan;
pub mod predictions;
pub mod profile;
pub mod quality;
pub mod recommendations;
pub mod replay;
mod run;
mod run_state;
mod svg;
pub mod trace;

pub use ledger::RunLedger;
pub use run::{RunReport, dashboard, outcome_summary, outcome_table};
pub use run_state::RunState;
