//! Networks that are cut into pipelines and train on machines which come and go.
//!
//! A step is cut into lanes. D pipelines of P stages share them; a stage is a range of layers, and a machine has one. Whoever leads says who has
//! which, and counts a step once its whole gradient is there. One more keeps the whole network, so that nothing is lost with any machine.
//!
//! Reading order: [`network`] (what is trained), [`order`] (which samples come when), `word` (what is said), `worker`, `lead`, [`places`] (who gets
//! which role), `choose`, [`survey`] and [`planner`] (which layout), `home`, [`terms`] and `run` (with sockets and files),
//! [`ledger`] (what happened), [`audit`] (what can be told from it).

mod aside;
pub mod audit;
mod choose;
mod home;
mod lead;
pub mod ledger;
pub mod network;
pub mod order;
pub mod places;
pub mod planner;
mod run;
mod saved;
pub mod survey;
pub mod terms;
#[cfg(test)]
mod tests;
mod word;
mod worker;

pub use choose::{Choose, Present, Situation, Stage};
pub use network::{Course, Gradient, Network, Pass, Passed, Review};
pub use planner::{Adviser, Planner};
pub use run::{Setup, Watch, Wish, lead, work};
pub use saved::replace;
pub use word::Machine;
