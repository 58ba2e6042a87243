//! The reasons of faults that concern the cluster as a whole. A response has their names, so that older clients can show newer ones.

/// Defines [`ClusterReason`], whose names are those of its variants.
macro_rules! cluster_reasons {
    ($($variant:ident,)+) => {
        /// The reason of a cause in a part of the cluster, in a credential, or in a node that the cluster avoids.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum ClusterReason {
            $($variant,)+
        }

        impl ClusterReason {
            pub const fn name(self) -> &'static str {
                match self {
                    $(ClusterReason::$variant => stringify!($variant),)+
                }
            }

            /// `None` for any other reason.
            pub fn from_name(name: &str) -> Option<ClusterReason> {
                [$(ClusterReason::$variant),+].into_iter().find(|reason| reason.name() == name)
            }
        }
    };
}

cluster_reasons! {
    NoQuorum,
    VotersMissing,
    WitnessWithoutStandby,
    StoreNearlyFull,
    StoreLimitReached,
    KeyringUnavailable,
    EvictionPaused,
    BackupsDisabled,
    NoBackupYet,
    BackupFailed,
    BackupOverdue,
    BackupPartial,
    BackupRepositoryMissing,
    BackupRepositoryDamaged,
    BackupCheckFailed,
    ImagesLost,
    ImagesUnavailable,
    ImagesUnderReplicated,
    RebootFailed,
    ReceiverFails,
    CredentialExpiring,
    CredentialExpired,
    NodeUnfit,
    CannotStartPods,
    NetworkBlocked,
    PeersUnreachable,
    ClockSuspect,
}

impl ClusterReason {
    /// Whether the cluster's status also has a note about it. The status needs neither a quorum nor the right to list pods.
    pub fn is_noted_in_status(self) -> bool {
        match self {
            Self::NoQuorum
            | Self::VotersMissing
            | Self::KeyringUnavailable
            | Self::EvictionPaused
            | Self::BackupFailed
            | Self::BackupOverdue
            | Self::BackupPartial
            | Self::BackupRepositoryMissing
            | Self::BackupRepositoryDamaged
            | Self::BackupCheckFailed
            | Self::ImagesLost
            | Self::ImagesUnavailable
            | Self::ImagesUnderReplicated
            | Self::CredentialExpiring
            | Self::CredentialExpired
            | Self::NodeUnfit
            | Self::CannotStartPods
            | Self::NetworkBlocked
            | Self::PeersUnreachable
            | Self::ClockSuspect => true,
            Self::WitnessWithoutStandby
            | Self::StoreNearlyFull
            | Self::StoreLimitReached
            | Self::BackupsDisabled
            | Self::NoBackupYet
            | Self::RebootFailed
            | Self::ReceiverFails => false,
        }
    }
}

impl AsRef<str> for ClusterReason {
    fn as_ref(&self) -> &str {
        self.name()
    }
}
