//! Integration tests of kvtop, in one binary so that the fixtures are compiled and linked once.

mod changes;
mod cli;
mod commands;
mod fixture;
mod frames;
mod fuzz;
mod grid;
mod history;
mod input;
mod live;
mod recording;
mod ring;
mod session;
mod sparse;
