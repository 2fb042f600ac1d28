//! Implements `FailoverService`: forced failover, which is available even without a quorum, and the import of former
//! members' objects.
//!
//! A *former member* is a controller that a forced failover has removed. Its store may hold backups that the cluster
//! lacks. The catalog's `Split` record lists the former members.

use crate::{
    blocking::blocking,
    catalog::{
        Actor, Command, Queries as _,
        split::{self, Split, SplitChange},
    },
    cluster::{member::LocalMember, mirror::stream_copy::tail_id, network::service::respond},
    error::{Error, Result},
    raft::Catalog,
    scope::actor_of,
    storage::{
        ingest::reserve_of,
        objects::{self, Object},
    },
    stream_tail::{RANGES_MAX, TailRange, missing_bytes},
    wire::{id, invalid},
};
use bytes::{Bytes, BytesMut};
use holdfast_core::{ErrorKind, Name, StoreId, StreamId, StreamRange, limits};
use holdfast_net::{Role, kit::KIT_ADMIN, server::PeerIdentity, status::to_status};
use holdfast_proto::v1::{
    self,
    failover_service_server::{FailoverService, FailoverServiceServer},
};
use holdfast_repo::RootClear;
use holdfast_store::{ObjectKind, ObjectName, Store as _};
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

pub(crate) struct Failover {
    member: Arc<LocalMember>,
    /// The catalog, while this member is the leader and serves clients. `None` otherwise, in which case no authorizer
    /// has checked the caller.
    leader_catalog: Option<Catalog>,
}

impl Failover {
    pub(crate) fn server(
        member: Arc<LocalMember>,
        leader_catalog: Option<Catalog>,
    ) -> FailoverServiceServer<Self> {
        FailoverServiceServer::new(Self {
            member,
            leader_catalog,
        })
        .max_decoding_message_size(limits::MESSAGE_MAX)
    }

    fn catalog(&self) -> Result<&Catalog> {
        let catalog = self.leader_catalog.as_ref();
        catalog.ok_or_else(|| Error::refused(ErrorKind::NoQuorum, "the controllers have no leader"))
    }

    /// Returns the catalog, or an error if there is no former member to import.
    async fn catalog_for_import(&self) -> Result<&Catalog> {
        let catalog = self.catalog()?;
        match Split::read(&catalog.read().await?)? {
            Some(_) => Ok(catalog),
            None => Err(Error::conflict("there is no former member to import")),
        }
    }

    async fn former_members(&self) -> Result<v1::ListFormerMembersResponse> {
        let view = self.catalog()?.read().await?;
        let former = Split::read(&view)?.unwrap_or_default().former.into_iter();
        Ok(v1::ListFormerMembersResponse {
            members: former
                .map(|member| v1::FormerMember {
                    name: member.name.to_string(),
                    site: member.site.to_string(),
                    address: member.address,
                })
                .collect(),
            generation: split::generation(&view)?,
        })
    }

    /// Returns those of a former member's objects that this cluster lacks and needs to import.
    async fn find_missing(&self, names: Vec<String>) -> Result<v1::FindMissingObjectsResponse> {
        let view = self.catalog_for_import().await?.view();
        if names.len() > limits::LIST_PAGE {
            return Err(invalid(format!(
                "a request can contain at most {} names",
                limits::LIST_PAGE
            )));
        }
        let mut missing = Vec::new();
        for name in names {
            let kind = kind_of(&name)?;
            let stored_len = self.member.copy.primary().head(&kind.into()).await?;
            let is_missing = match (Object::find(&view, kind)?, kind) {
                (Some(known), _) => {
                    stored_len != Some(known.len) || self.member.copy.is_known_corrupt(&known)?
                }
                // The former members used the same bucket, from which a deleted pack never returns.
                (None, ObjectKind::Pack(_)) if self.member.copy.uses_bucket()? => false,
                (None, ObjectKind::Pack(pack)) => {
                    stored_len.is_none() || view.pack_deleted_at(pack)?.is_some()
                }
                // An unregistered root object counts as missing even if it is stored, so that a repeated import submits
                // it again. A root that was deleted deliberately does not.
                (None, ObjectKind::Root(_, root)) => view.root_forgotten_at(root)?.is_none(),
                (None, _) => false,
            };
            if is_missing {
                missing.push(name);
            }
        }
        Ok(v1::FindMissingObjectsResponse { names: missing })
    }

    /// Counts the bytes in a former member's stream tail that this cluster has neither in journal pages nor in its own
    /// stream tail.
    async fn missing_ranges(
        &self,
        request: v1::FindMissingRangesRequest,
    ) -> Result<v1::FindMissingRangesResponse> {
        let (view, id) = (self.catalog_for_import().await?.view(), tail_id(&request.tail)?);
        let spans = request.spans.iter().map(|span| StreamRange {
            stream: StreamId(span.stream),
            start: span.start,
            end: span.end,
            last_time: 0,
        });
        let requested: Vec<StreamRange> = spans.collect();
        if requested.len() > RANGES_MAX || !requested.iter().all(StreamRange::is_valid) {
            return Err(invalid(format!(
                "a request can contain at most {RANGES_MAX} valid spans"
            )));
        }
        let local_ranges = self.member.copy.tails.get(&id).map(|tail| tail.state().ranges);
        let local_ranges: Vec<StreamRange> = local_ranges.iter().flatten().map(TailRange::range).collect();
        let missing_bytes = blocking(move || missing_bytes(&view, &id, &requested, &local_ranges)).await?;
        Ok(v1::FindMissingRangesResponse { missing_bytes })
    }

    /// Verifies one pack or root object of a former member, and writes it to the leader's store.
    async fn import(
        &self,
        mut parts: Streaming<v1::ImportObjectRequest>,
    ) -> Result<v1::ImportObjectResponse> {
        let catalog = self.catalog_for_import().await?;
        let (mut name, mut bytes) = (String::new(), BytesMut::new());
        let stream_error = |status: Status| Error::Unavailable(status.message().into());
        while let Some(part) = parts.message().await.map_err(stream_error)? {
            if bytes.len() + part.data.len() > limits::PACK_MAX {
                return Err(Error::too_large("the object is larger than any pack"));
            }
            if name.is_empty() {
                name = part.name;
            }
            bytes.extend_from_slice(&part.data);
        }
        let (kind, bytes, view) = (kind_of(&name)?, bytes.freeze(), catalog.view());
        let (known, content) = (Object::find(&view, kind)?, bytes.clone());
        if !blocking(move || Ok(is_intact(kind, known, &content))).await? {
            return Err(Error::corrupt(name, "its content does not match its name"));
        }
        let store = self.member.copy.primary();
        let reserve = self.member.config.served_store()?.reserve.map(|size| size.0);
        let space = store.space().await?;
        if space.free < reserve_of(reserve, space.total).saturating_add(bytes.len() as u64) {
            return Err(Error::no_space(
                "the leader's store is full; add space, then repeat the import",
            ));
        }
        // Remove the tombstone of a pack that this cluster has deleted, so that it can be registered again.
        if let ObjectKind::Pack(pack) = kind
            && view.pack_deleted_at(pack)?.is_some()
        {
            let lift = SplitChange::LiftTombstones { packs: vec![pack] };
            catalog.propose(Actor::System, None, Command::Split(lift)).await?;
        }
        objects::write(&store, kind, bytes).await?;
        Ok(v1::ImportObjectResponse {})
    }

    /// Records that a former member's store was imported, reopens its import or, without a store, declares the member
    /// lost.
    async fn record_resolution(
        &self,
        actor: Actor,
        request: v1::ResolveFormerMemberRequest,
    ) -> Result<v1::ResolveFormerMemberResponse> {
        let catalog = self.catalog()?;
        let name: Name = request.name.parse().map_err(invalid)?;
        let change = if request.store.is_empty() {
            SplitChange::Lost { name }
        } else {
            let store: StoreId = id(&request.store)?;
            let is_secondary = catalog
                .view()
                .replicas()?
                .iter()
                .any(|replica| replica.id == store);
            let reports = self.member.peers.reachable();
            let is_follower_store = reports.values().any(|report| report.store == Some(store));
            if store == self.member.copy.store.id() || is_secondary || is_follower_store {
                return Err(invalid(format!(
                    "this store is in use by the cluster; specify the store of {name}"
                )));
            }
            if request.reopen {
                SplitChange::Reopen { name, store }
            } else {
                SplitChange::Imported { name, store }
            }
        };
        catalog.propose(actor, None, Command::Split(change)).await?;
        Ok(v1::ResolveFormerMemberResponse {})
    }
}

#[tonic::async_trait]
impl FailoverService for Failover {
    async fn preview_forced_failover(
        &self,
        request: Request<v1::PreviewForcedFailoverRequest>,
    ) -> Result<Response<v1::PreviewForcedFailoverResponse>, Status> {
        require_kit_holder(&request)?;
        respond(self.member.preview_force().await)
    }

    async fn force_failover(
        &self,
        request: Request<v1::ForceFailoverRequest>,
    ) -> Result<Response<v1::ForceFailoverResponse>, Status> {
        let (actor, request) = (require_kit_holder(&request)?, request.into_inner());
        if request.member != self.member.name.as_str() {
            let text = format!(
                "controller {} answered instead of the chosen one; try again",
                self.member.name
            );
            return respond(Err(Error::conflict(text)));
        }
        // Runs in its own task, so that a client that disconnects cannot leave the failover half done.
        let forced = tokio::spawn(Arc::clone(&self.member).force(actor, request.generation)).await;
        let forced = forced
            .map_err(|error| Error::Internal(error.to_string()))
            .flatten();
        respond(forced.map(|()| v1::ForceFailoverResponse {}))
    }

    async fn locate_members(
        &self,
        request: Request<v1::LocateMembersRequest>,
    ) -> Result<Response<v1::LocateMembersResponse>, Status> {
        // On the active member, the authorizer has already checked the caller.
        if self.leader_catalog.is_none() {
            require_kit_holder(&request)?;
        }
        let problems = self.member.locate(request.into_inner().members).await;
        respond(problems.map(|problems| v1::LocateMembersResponse { problems }))
    }

    async fn list_former_members(
        &self,
        _: Request<v1::ListFormerMembersRequest>,
    ) -> Result<Response<v1::ListFormerMembersResponse>, Status> {
        respond(self.former_members().await)
    }

    async fn find_missing_objects(
        &self,
        request: Request<v1::FindMissingObjectsRequest>,
    ) -> Result<Response<v1::FindMissingObjectsResponse>, Status> {
        respond(self.find_missing(request.into_inner().names).await)
    }

    async fn find_missing_ranges(
        &self,
        request: Request<v1::FindMissingRangesRequest>,
    ) -> Result<Response<v1::FindMissingRangesResponse>, Status> {
        respond(self.missing_ranges(request.into_inner()).await)
    }

    async fn import_object(
        &self,
        request: Request<Streaming<v1::ImportObjectRequest>>,
    ) -> Result<Response<v1::ImportObjectResponse>, Status> {
        respond(self.import(request.into_inner()).await)
    }

    async fn resolve_former_member(
        &self,
        request: Request<v1::ResolveFormerMemberRequest>,
    ) -> Result<Response<v1::ResolveFormerMemberResponse>, Status> {
        let actor = actor_of(&*PeerIdentity::of(&request)?);
        respond(self.record_resolution(actor, request.into_inner()).await)
    }
}

/// Requires the recovery kit's administrator identity. The name `KIT_ADMIN` proves possession of the kit: only the
/// kit's root key issues administrator certificates, and `holdfastctl` creates no context with this name.
fn require_kit_holder<T>(request: &Request<T>) -> Result<Actor, Status> {
    let identity = PeerIdentity::of(request)?;
    if identity.role == Role::Admin && identity.name.as_str() == KIT_ADMIN {
        return Ok(actor_of(&identity));
    }
    Err(to_status(Error::denied("this call requires the recovery kit")))
}

fn kind_of(name: &str) -> Result<ObjectKind> {
    match name.parse::<ObjectName>()?.kind() {
        Some(kind @ (ObjectKind::Pack(_) | ObjectKind::Root(..))) => Ok(kind),
        _ => Err(invalid("only packs and roots can be imported")),
    }
}

/// Whether `bytes` are the object that `kind` names. `known` is its catalog record, if any. An unknown root object is
/// authenticated later, by the takeover.
fn is_intact(kind: ObjectKind, known: Option<Object>, bytes: &Bytes) -> bool {
    match (known, kind) {
        (Some(known), _) => known.is_intact(bytes),
        (None, ObjectKind::Pack(pack)) => bytes
            .split_last_chunk::<32>()
            .is_some_and(|(body, trailer)| *trailer == pack.0 && *blake3::hash(body).as_bytes() == pack.0),
        (None, ObjectKind::Root(vault, root)) => {
            RootClear::decode(bytes).is_ok_and(|clear| (clear.vault, clear.snapshot) == (vault, root))
        }
        (None, _) => false,
    }
}
