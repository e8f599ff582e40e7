"""The tests that RabbitMQ 4.2 fails. Each entry has RabbitMQ's behaviour, and the reason why Leveret differs.

A name without parameters stands for all cases of its test.
"""

SILENT_REFUSAL = "RabbitMQ drops the socket without a reason. Leveret answers with the protocol's error."
UNCHECKED_MESSAGE = "RabbitMQ does not check the sections of a message. Leveret refuses one that its consumers could not decode."
NO_CAPABILITY = "RabbitMQ creates a dynamic queue only for the capability `temporary-queue`. Leveret needs none, as Proton sends none."
NO_TRANSACTIONS = "RabbitMQ has no transactions over AMQP 1.0. Leveret has local transactions."
BROWSER = "RabbitMQ ignores the distribution mode `copy`, so a JMS browser empties the queue. Leveret refuses the link."
SELECTOR = "RabbitMQ ignores a JMS selector and delivers every message. Leveret refuses the link."

# The tests that RabbitMQ passes and Leveret fails.
GAPS = {
    "test_an_exclusive_queue_keeps_its_durable_flag": (
        "RabbitMQ's response repeats `durable` for an exclusive queue. Leveret reports false, as the queue ends with its connection."
    ),
}

DIFFERENCES = {
    "test_a_mechanism_that_is_not_offered_gets_outcome_1": SILENT_REFUSAL,
    "test_the_limit_of_links_applies": (
        "RabbitMQ ends only the session when a handle exceeds handle-max. Leveret closes the connection, as the standard requires."
    ),
    "test_an_unattached_handle_ends_only_its_session[detach]": (
        "RabbitMQ ignores the `detach` of an unknown handle. Leveret ends the session, as for other frames with such a handle."
    ),
    "test_a_handle_in_use_ends_the_session": "RabbitMQ 4.2 attaches a second link with the same handle. Leveret refuses it, as 4.3 does.",
    "test_a_session_and_a_publishing_link_answer_echo": "RabbitMQ answers `echo` only for a consumer. Leveret answers every `echo`.",
    "test_the_largest_credit_works": "RabbitMQ's session crashes on a credit of 2³² - 1. Leveret accepts any credit.",
    "test_a_settled_delivery_that_waits_for_the_window_does_not_return_to_its_queue": (
        "RabbitMQ has no visibility timeout, so it does not deliver an unsettled message again. Leveret does when the lease ends."
    ),
    "test_an_aborted_delivery_is_discarded": "RabbitMQ ignores `aborted` and stores the fragment. Leveret discards it.",
    "test_a_malformed_message_detaches_only_its_link[no-section]": (
        "RabbitMQ's session crashes on bytes that are no section. Leveret detaches only the link."
    ),
    **{
        f"test_a_malformed_message_detaches_only_its_link[{case}]": UNCHECKED_MESSAGE
        for case in ["truncated", "out-of-order", "two-values", "mixed-body", "text-as-data", "list-as-annotations"]
    },
    "test_a_subscription_to_an_exchange_ends_with_its_link": (
        "RabbitMQ keeps the queue of a `/topic` or `/exchange` source, which then grows without a consumer. Leveret deletes it."
    ),
    "test_a_dynamic_queue_needs_no_capability": NO_CAPABILITY,
    "test_the_answering_source_names_its_distribution_mode": "RabbitMQ 4.2 names no distribution mode. Leveret does, as 4.3 does.",
    "test_a_browser_is_refused_by_a_queue": BROWSER,
    "test_only_a_failed_delivery_raises_the_delivery_count[failed-classic]": (
        "RabbitMQ 4.2 keeps the delivery-count of a classic queue at 0. Leveret counts in every queue, as 4.3 does."
    ),
    "test_a_consumer_can_ask_to_settle_second": "RabbitMQ refuses rcv-settle-mode `second`. Leveret settles once a majority has stored it.",
    "test_a_delivery_that_is_settled_without_an_outcome_is_released": (
        "RabbitMQ ends the session when a disposition has no outcome. Leveret applies the source's default outcome."
    ),
    "test_a_dead_letters_delivery_count_starts_again": (
        "RabbitMQ carries the delivery-count over to a dead letter. Leveret counts the deliveries from each queue separately."
    ),
    "test_a_refused_request_gets_its_status_and_a_text[malformed-query]": (
        "RabbitMQ's session crashes on a query for bindings that lacks a part. Leveret answers 400."
    ),
    "test_get_is_refused_for_another_connections_exclusive_queue": (
        "RabbitMQ describes another connection's exclusive queue. Leveret answers 400, as it refuses a passive declaration."
    ),
    "test_the_api_lists_sessions_as_channels": "RabbitMQ omits sessions from `/api/channels`. Leveret lists them, so that they have rates.",
    "test_an_invalid_offset_is_left_out": "RabbitMQ's session crashes on an invalid offset. Leveret leaves it out like any invalid filter.",
    "test_a_queue_lists_no_filters_because_it_applies_none": (
        "RabbitMQ echoes the filters of a link to a queue, but delivers everything. Leveret lists only the filters in effect."
    ),
    "test_a_jms_selector_is_refused": SELECTOR,
    "test_an_annotation_may_be_null": "RabbitMQ closes a consumer's connection on an annotation that is null. Leveret delivers it.",
    "test_a_uuid_or_char_becomes_text_and_a_decimal_is_dropped": (
        "RabbitMQ closes a 0-9-1 consumer's connection on a uuid or char in a header. Leveret writes them as text."
    ),
    "test_a_body_that_only_claims_to_be_encoded_arrives_as_data": (
        "RabbitMQ closes a consumer's connection if a 0-9-1 message of type `amqp-1.0` is not encoded. Leveret delivers it as data."
    ),
    "test_the_python_clients[proton_requests]": NO_CAPABILITY,
    "test_the_python_clients[proton_transactions]": NO_TRANSACTIONS,
    "test_qpid_jms[transactions]": NO_TRANSACTIONS,
    "test_qpid_jms[anonymousProducers]": "RabbitMQ takes only version 2 addresses in `to`. Leveret also takes the names that JMS sends.",
    "test_qpid_jms[browsers]": BROWSER,
    "test_qpid_jms[selectors]": SELECTOR,
}
