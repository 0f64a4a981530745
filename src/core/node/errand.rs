//! Decisions that may need address ranges of other hosts.
//!
//! A host chooses addresses, subnets and VNIs from its own ranges. If these are full, the host asks others for a
//! share, one after the other, and then decides again.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::Host;
use crate::core::Now;
use crate::core::cluster::allocate::{Choice, Missing, Share};
use crate::core::cluster::entry::{NodeId, Resource};
use crate::core::cluster::rpc::{Request, Response};
use crate::core::tables::Refusal;

/// The most requests for a share of one resource until a choice is made. More would mean a fault.
const ATTEMPTS: usize = 8;

/// The next step of an errand.
#[derive(Debug)]
pub enum Step<T> {
    /// The decision is made.
    Done(T),
    /// Send a request, and pass the answer to [`Errand::answered`].
    Ask(Call),
}

/// A request to another host.
#[derive(Debug)]
pub struct Call {
    /// The host's X25519 public key.
    pub exchange: [u8; 32],
    /// The host's control address.
    pub at: SocketAddr,
    /// The request.
    pub request: Request,
}

/// A decision under way. `F` decides, and is called again after each new share.
#[derive(Debug)]
pub struct Errand<F> {
    decide: F,
    /// How often shares of each resource were missing.
    attempts: BTreeMap<Resource, usize>,
    missing: Option<Box<Share>>,
    asked: Option<NodeId>,
    /// Why hosts gave no share.
    answers: Vec<String>,
}

impl<T, F: FnMut(&mut Host, Now) -> Choice<T>> Errand<F> {
    /// Begins an errand.
    pub fn new(decide: F) -> Errand<F> {
        Errand { decide, attempts: BTreeMap::new(), missing: None, asked: None, answers: Vec::new() }
    }

    /// Decides, or returns the next request. The host has not changed unless the decision is made.
    pub fn next(&mut self, host: &mut Host, now: Now) -> Result<Step<T>, Refusal> {
        if self.missing.is_none() {
            host.check_belongs()?;
            host.machine.check_sole().map_err(Refusal::Conflict)?;
            match (self.decide)(host, now) {
                Ok(made) => return Ok(Step::Done(made)),
                Err(Missing::Refused(refusal)) => return Err(refusal),
                Err(Missing::Share(share)) => {
                    let attempts = self.attempts.entry(share.resource).or_default();
                    *attempts += 1;
                    if *attempts > ATTEMPTS {
                        let why = "others were faster each time: try again".to_owned();
                        return Err(Refusal::Conflict(why));
                    }
                    self.missing = Some(share);
                }
            }
        }
        self.ask_next(host).map(Step::Ask)
    }

    fn ask_next(&mut self, host: &Host) -> Result<Call, Refusal> {
        while let Some(share) = &mut self.missing
            && let Some(node) = share.nodes.pop_front()
        {
            let Some((exchange, at)) = host.machine.contact(&node) else { continue };
            let request = host.machine.ask_for_share(share.resource, share.want);
            self.asked = Some(node);
            return Ok(Call { exchange, at, request: request.map_err(Refusal::Conflict)? });
        }
        let answers = match self.answers.is_empty() {
            true => "none could be asked".to_owned(),
            false => self.answers.join("; "),
        };
        Err(Refusal::Conflict(format!(
            "this host owns nothing free of what is asked for, and no other gave a share ({answers}): try again when they can be reached, or remove dead hosts with `vxmesh node rm`"
        )))
    }

    /// Takes the answer to the last request, or the reason why there is none. Returns who has given a share, and
    /// of what.
    pub fn answered(
        &mut self,
        host: &mut Host,
        now: Now,
        answer: Result<Response, String>,
    ) -> Option<(NodeId, Resource)> {
        let node = self.asked.take()?;
        let absorbed = match answer {
            Ok(response) => host.machine.absorb(now, node, response),
            Err(why) => Err(format!("no answer: {why}")),
        };
        match absorbed {
            Ok(()) => {
                self.answers.clear();
                self.missing.take().map(|share| (node, share.resource))
            }
            Err(why) => {
                self.answers.push(format!("{}: {why}", host.machine.name_of(&node)));
                None
            }
        }
    }
}
