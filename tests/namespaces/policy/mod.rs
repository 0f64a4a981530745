//! Policy: each way around a rule that a client could try.

mod between;
mod lab;
