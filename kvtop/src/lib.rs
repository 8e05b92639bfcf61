//! The live terminal dashboard for kvd.
//!
//! [`feed`] produces [`event`]s from the network or from a [`record`]ing, and [`keymap`] translates
//! key presses into events. [`app`] handles the events and maintains the [`state`], which [`view`]
//! renders. [`terminal`] manages the terminal, and [`once`] prints a single frame for scripts.
//! Cluster [`change`]s are submitted through the feed, and [`run`] executes kvctl commands.
#![recursion_limit = "256"]

pub mod app;
pub mod args;
pub mod change;
pub mod event;
pub mod feed;
pub mod keymap;
pub mod once;
pub mod record;
pub mod run;
pub mod state;
pub mod terminal;
pub mod view;
