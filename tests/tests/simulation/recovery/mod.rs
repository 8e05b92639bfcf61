//! Tests of the loss, repair and removal of data.

mod corruption;
mod data_loss;
mod density;
mod full_disk;
mod holders;
mod node_down;
mod shutdown;
