//! Creates, updates and removes services, from any node.
//!
//! An update starts from the latest record that any reachable node has, so successive updates accumulate. Concurrent
//! updates of different things both hold. Of one thing, the last writer wins, on all nodes alike.
//!
//! | file | what it does |
//! | --- | --- |
//! | `mod` | the operations |
//! | `view` | a service as the API shows it, and its problems |

pub(super) mod view;

use std::time::SystemTime;

use self::view::ServiceIndex;
use super::Control;
use super::state::new_id;
use crate::api;
use crate::core::compact::OrderBy;
use crate::core::node::ServiceNetworkChange;
use crate::core::tables::{Id, ServiceRecord, check_list_lengths};
use crate::host::error::Error;

impl Control {
    /// All services, by name.
    pub fn services(&self) -> Vec<api::Service> {
        let state = self.lock();
        let survey = ServiceIndex::new(self, &state);
        let shown = state.host.tables.shown_services();
        let mut all: Vec<_> = shown.map(|s| survey.show(s)).collect();
        all.order_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
        all
    }

    /// Looks up a service by name, id or id prefix.
    pub fn service(&self, reference: &str) -> Result<api::Service, Error> {
        let (state, service) = self.find_service(reference, None)?;
        Ok(ServiceIndex::new(self, &state).show(&service))
    }

    pub fn create_service(&self, request: &api::ServiceCreate) -> Result<api::Service, Error> {
        let created = self.create_services(&[request])?.pop();
        let service = created.ok_or_else(|| Error::Failed(format!("service {} was not created", request.name)))?;
        Ok(ServiceIndex::new(self, &self.lock()).show(&service))
    }

    /// In one change, unless another host must give addresses. They are not checked against each other.
    pub(super) fn create_services(&self, requests: &[&api::ServiceCreate]) -> Result<Vec<ServiceRecord>, Error> {
        let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let (mut wanted, mut created) = (Vec::new(), Vec::new());
        for request in requests {
            let networks = self.network_ids(&request.networks)?;
            if networks.is_empty() {
                return Err(Error::invalid("a service is on at least one network: name one with --network"));
            }
            wanted.push((*request).clone().record(new_id()?, time.clone(), networks));
        }
        self.decide(|host, now| {
            for service in &wanted[created.len()..] {
                created.push(host.create_service(now, service)?);
            }
            Ok(())
        })?;
        self.edge.reconcile();
        created.iter().for_each(|service| tracing::info!(service = service.name, "service created"));
        Ok(created)
    }

    pub fn update_service(&self, reference: &str, request: &api::ServiceUpdate) -> Result<api::Service, Error> {
        request.check_size()?;
        let id = self.latest_service(reference)?;
        let networks = ServiceNetworkChange {
            add: self.network_ids(&request.networks_add)?,
            rm: self.network_ids(&request.networks_rm)?,
        };
        let service = self.decide(|host, now| host.update_service(now, &id, &networks, request))?;
        self.edge.reconcile();
        tracing::info!(service = service.name, "service changed");
        Ok(ServiceIndex::new(self, &self.lock()).show(&service))
    }

    /// Removes a service. The service's endpoints stay attached.
    pub fn remove_service(&self, reference: &str) -> Result<(), Error> {
        let service = self.find_service(reference, None)?.1;
        self.change(|state| Ok(state.host.remove_service(self.now(), &service.id)?))?;
        self.edge.reconcile();
        tracing::info!(service = service.name, "service removed");
        Ok(())
    }

    /// As [`Control::remove_service`]. Says what the loss of the service's rules has opened.
    pub(in crate::daemon) fn remove_service_with_notes(&self, reference: &str) -> Result<api::PolicyChanged, Error> {
        let before = self.find_service(reference, None)?.0.host.rules_snapshot();
        self.remove_service(reference)?;
        Ok(api::PolicyChanged { notes: self.lock().host.opened_since(&before), ..Default::default() })
    }

    /// Resolves networks to their ids, without duplicates.
    fn network_ids(&self, references: &[String]) -> Result<Vec<Id>, Error> {
        check_list_lengths([("networks", references.len())])?;
        let mut ids: Vec<Id> = Vec::new();
        for reference in references {
            let id = self.find_network(reference)?.1.id;
            if !ids.contains(&id) {
                ids.push(id);
            }
        }
        Ok(ids)
    }
}
