//! Backup and restore of Kubernetes API objects.

#![forbid(unsafe_code)]
