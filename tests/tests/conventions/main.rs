//! Checks of the repository itself: naming, layering and documentation.

mod features;
mod layering;
mod repository;
