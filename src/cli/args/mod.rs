//! What users type.
//!
//! | module | what it is for |
//! | --- | --- |
//! | `parse` | parsers for option values |
//! | `filter` | `--filter`, as Docker has it |
//! | `ports`, `service_text` | published ports and the settings of services, as users write and read them |
//! | `container` | which container a name stands for |
//! | `completers` | dynamic shell completion |
//! | `hints` | tips for unknown verbs and options |
//! | `keys` | the key that ends `top` |

pub(super) mod completers;
pub(super) mod container;
pub(super) mod filter;
pub(super) mod hints;
pub(super) mod keys;
pub(super) mod parse;
pub(super) mod ports;
pub(super) mod service_text;
