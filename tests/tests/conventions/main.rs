//! Checks of the repository itself: naming, layering and documentation.

mod layering;
mod repository;
