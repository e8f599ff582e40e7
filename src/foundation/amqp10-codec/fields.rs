//! The fields of the composite types, for [`Value::field`](crate::types::Value::field). Their names and order are those of the
//! specification.

/// A field of a composite type: its name, or its position for code that visits several.
pub trait FieldIndex {
    /// Returns its position in the list.
    fn index(self) -> usize;
}

impl FieldIndex for usize {
    fn index(self) -> usize {
        self
    }
}

macro_rules! composite_fields {
    ($($(#[$doc:meta])* $name:ident: $($field:ident)*;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug)]
        #[allow(missing_docs, reason = "the specification describes each field")]
        pub enum $name {
            $($field),*
        }

        impl FieldIndex for $name {
            fn index(self) -> usize {
                self as usize
            }
        }
    )*};
}

composite_fields! {
    /// The fields of `open`.
    OpenField: ContainerId Hostname MaxFrameSize ChannelMax IdleTimeOut OutgoingLocales IncomingLocales
        OfferedCapabilities DesiredCapabilities Properties;
    /// The fields of `begin`.
    BeginField: RemoteChannel NextOutgoingId IncomingWindow OutgoingWindow HandleMax;
    /// The fields of `attach`.
    AttachField: Name Handle Role SndSettleMode RcvSettleMode Source Target Unsettled IncompleteUnsettled
        InitialDeliveryCount MaxMessageSize OfferedCapabilities DesiredCapabilities Properties;
    /// The fields of `flow`.
    FlowField: NextIncomingId IncomingWindow NextOutgoingId OutgoingWindow Handle DeliveryCount LinkCredit Available
        Drain Echo;
    /// The fields of `transfer`.
    TransferField: Handle DeliveryId DeliveryTag MessageFormat Settled More RcvSettleMode State Resume Aborted;
    /// The fields of `disposition`.
    DispositionField: Role First Last Settled State;
    /// The fields of `detach`.
    DetachField: Handle Closed Error;
    /// The fields of `end` and `close`.
    EndingField: Error;
    /// The fields of `error`.
    ErrorField: Condition Description;
    /// The fields of `sasl-mechanisms`.
    SaslMechanismsField: ServerMechanisms;
    /// The fields of `sasl-outcome`.
    SaslOutcomeField: Code;
    /// The fields of `sasl-init`.
    SaslInitField: Mechanism InitialResponse;
    /// The fields of a source. A target has the same fields up to `DynamicNodeProperties`.
    TerminusField: Address Durable ExpiryPolicy Timeout Dynamic DynamicNodeProperties DistributionMode Filter
        DefaultOutcome Outcomes Capabilities;
    /// The fields of the outcome `modified`.
    ModifiedField: DeliveryFailed UndeliverableHere MessageAnnotations;
    /// The fields of the outcome `rejected`.
    RejectedField: Error;
    /// The fields of `transactional-state`.
    TransactionField: TxnId Outcome;
    /// The fields of `declare`.
    DeclareField: GlobalId;
    /// The fields of `discharge`.
    DischargeField: TxnId Fail;
    /// The fields of a message's header.
    HeaderField: Durable Priority Ttl;
    /// The fields of a message's properties.
    PropertiesField: MessageId UserId To Subject ReplyTo CorrelationId ContentType ContentEncoding AbsoluteExpiryTime CreationTime
        GroupId GroupSequence ReplyToGroupId;
}
