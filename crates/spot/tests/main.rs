//! Integration tests of the planner, in one binary so that they link once.

mod corpus;
mod corrected;
mod modelled_baselines;
mod objectives;
mod published;
mod published_profile;
mod robust;
mod shapes;
