//! The real leader of an S3 store, on the same model of an image, judged by a model of S3.
//!
//! Start reading at `world`, which is one seed. `work` draws requests, and `gateway` carries them and their data. `model` is what
//! the store holds; `refusals`, `replies` and `lifecycle` say what may become of that. `cuts` judges copies of the image.

mod copies;
mod cuts;
mod gateway;
mod lifecycle;
mod model;
mod refusals;
mod replies;
#[cfg(test)]
mod tests;
mod work;
mod world;

pub use world::World;
