//! The program's tests, which run it as its users do; one program, linked once.

#![allow(clippy::unwrap_used, reason = "a test")]

mod audit;
mod bad_input;
mod claims;
mod common;
mod compare;
mod docs;
mod faults;
mod hosts;
mod joining;
mod layering;
mod losses;
mod memory;
mod notice;
mod pairs;
mod promises;
mod readable;
mod recommend;
mod rehost;
mod resume;
mod run;
mod show;
mod signals;
mod spot;
mod spot_aims;
mod spot_profile;
mod spot_replay;
mod spot_run;
mod stored;
mod tables;
mod travel;
mod validation;
mod weights;
