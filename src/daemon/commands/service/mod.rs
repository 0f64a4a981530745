//! Creates, updates and removes services, from any node.
//!
//! An update starts from the latest record that any reachable node has, so successive updates accumulate. Concurrent
//! updates of different things both hold. Of one thing, the last writer wins, on all nodes alike.
//!
//! | file | what it does |
//! | --- | --- |
//! | `mod` | the operations |
//! | `docker_ports` | the settings that a service loses at ports that Docker opens |
//! | `view` | a service as the API shows it, and its problems |

pub(in crate::daemon) mod docker_ports;
pub(in crate::daemon) mod view;

use std::time::SystemTime;

use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::node::ServiceNetworkChange;
use vxmesh_controlplane::tables::{Id, ServiceRecord, check_list_lengths};

use self::view::ServiceIndex;
use crate::api;
use crate::daemon::Control;
use crate::daemon::shared::state::new_id;
use crate::host::error::Error;

impl Control {
    /// All services, by name.
    pub fn services(&self) -> Vec<api::Service> {
        self.all_service_details().into_iter().map(|details| details.service).collect()
    }

    pub(crate) fn all_service_details(&self) -> Vec<api::ServiceDetails> {
        let state = self.lock();
        let index = ServiceIndex::new(self, &state);
        let mut all: Vec<_> = state.node.tables.shown_services().map(|service| index.details(service)).collect();
        all.order_by(|a, b| (&a.service.name, &a.service.id).cmp(&(&b.service.name, &b.service.id)));
        all
    }

    /// Looks up a service by name, id or id prefix.
    pub(crate) fn service_details(&self, reference: &str) -> Result<api::ServiceDetails, Error> {
        let (state, service) = self.find_service(reference, None)?;
        Ok(ServiceIndex::new(self, &state).details(&service))
    }

    pub(crate) fn add_service(&self, request: &api::ServiceCreateDetails) -> Result<api::ServiceDetails, Error> {
        let Some(service) = self.create_services(&[request])?.pop() else {
            return Err(Error::Failed(format!("service {} was not created", request.service.name)));
        };
        Ok(ServiceIndex::new(self, &self.lock()).details(&service))
    }

    /// Creates several services, and returns their records. This takes one transaction, unless another host must first
    /// give addresses for the virtual IPs. The requests are not checked against each other.
    pub(super) fn create_services(&self, requests: &[&api::ServiceCreateDetails]) -> Result<Vec<ServiceRecord>, Error> {
        let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let mut wanted = Vec::new();
        for request in requests {
            let networks = self.network_ids(&request.service.networks)?;
            if networks.is_empty() {
                return Err(Error::invalid("a service needs at least one network: specify one with --network"));
            }
            wanted.push((*request).clone().record(new_id()?, time.clone(), networks));
        }

        // `decide` calls the closure again after it has got addresses. It then goes on where it has stopped.
        let mut created = Vec::new();
        self.decide(|node, now| {
            for service in &wanted[created.len()..] {
                created.push(node.create_service(now, service)?);
            }
            Ok(())
        })?;

        self.edge.reconcile();
        for service in &created {
            tracing::info!(service = service.name, "service created");
        }
        Ok(created)
    }

    pub(crate) fn change_service(
        &self,
        reference: &str,
        details: &api::ServiceUpdateDetails,
    ) -> Result<api::ServiceDetails, Error> {
        let request = &details.update;
        request.check_size()?;
        let id = self.latest_service(reference)?;
        let networks = ServiceNetworkChange {
            add: self.network_ids(&request.networks_add)?,
            rm: self.network_ids(&request.networks_rm)?,
        };
        let service = self.decide(|node, now| node.update_service_details(now, &id, &networks, details))?;
        self.edge.reconcile();
        tracing::info!(service = service.name, "service changed");
        Ok(ServiceIndex::new(self, &self.lock()).details(&service))
    }

    /// Removes a service. The service's endpoints stay attached.
    pub fn remove_service(&self, reference: &str) -> Result<(), Error> {
        let service = self.find_service(reference, None)?.1;
        self.lock().node.check_no_swarm_has("service", &service.name, Some(&service.engine.swarm))?;
        self.drop_service(&service.id, &service.name)
    }

    /// Also removes a service of Swarm.
    pub(crate) fn drop_service(&self, id: &Id, name: &str) -> Result<(), Error> {
        self.change(|state| Ok(state.node.remove_service(self.now(), id)?))?;
        self.edge.reconcile();
        tracing::info!(service = name, "service removed");
        Ok(())
    }

    /// As [`Control::remove_service`]. Says what the loss of the service's rules has opened.
    pub(in crate::daemon) fn remove_service_with_notes(&self, reference: &str) -> Result<api::PolicyChanged, Error> {
        let before = self.find_service(reference, None)?.0.node.rules_snapshot();
        self.remove_service(reference)?;
        Ok(api::PolicyChanged { notes: self.lock().node.opened_since(&before), ..Default::default() })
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
