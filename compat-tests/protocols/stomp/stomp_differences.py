"""The tests that RabbitMQ 4.2 fails. Each entry has RabbitMQ's behaviour, and the reason why Leveret differs."""

OVERLONG_HEADER = "RabbitMQ's channel crashes on a property or header name above 255 bytes. Leveret sends ERROR and stays open."
STALE_DECLARATION = "RabbitMQ remembers a deleted queue as declared and closes with not_found. Leveret declares it again."
NO_UPGRADE = "RabbitMQ answers a request that is no upgrade to WebSocket version 13 with 400. Leveret answers 426, as RFC 6455 suggests."

DIFFERENCES = {
    "test_a_cumulative_acknowledgement_spares_other_subscriptions": (
        "RabbitMQ's `client` acknowledgement also settles other subscriptions' messages. The standard limits it to one subscription."
    ),
    "test_an_acknowledgement_from_an_earlier_connection_settles_nothing": (
        "RabbitMQ ignores the session in an acknowledgement's ID and settles whichever message has that tag now. Leveret sends ERROR."
    ),
    "test_a_message_can_be_acknowledged_after_unsubscribing": (
        "RabbitMQ refuses an ACK after UNSUBSCRIBE and holds the message until the connection ends. Leveret lets the client finish."
    ),
    "test_a_sender_cannot_replace_the_brokers_headers": (
        "RabbitMQ passes on a sender's `ack`, `subscription` and `redelivered` headers. Leveret drops them, as they mislead clients."
    ),
    "test_an_error_names_the_receipt_of_its_frame": "RabbitMQ's ERROR has no `receipt-id`. The standard recommends it.",
    "test_a_refused_message_gets_an_error_instead_of_its_receipt": (
        "RabbitMQ closes without ERROR when a queue refuses a message. Leveret first tells the client which message it was."
    ),
    "test_a_commit_gets_no_receipt_if_one_of_its_messages_is_refused": (
        "RabbitMQ sends the RECEIPT of COMMIT before the transaction's messages are stored. Leveret waits, and reports a refusal."
    ),
    "test_a_failed_subscription_gets_no_receipt": (
        "RabbitMQ sends RECEIPT after the ERROR of a refused SUBSCRIBE. Leveret does not, since a receipt means success."
    ),
    "test_a_malformed_frame_gets_an_error": "RabbitMQ closes silently on a malformed frame. Leveret first sends ERROR with the reason.",
    "test_a_malformed_frame_closes_only_its_connection[huge-length]": (
        "RabbitMQ waits for a body whose `content-length` exceeds the frame limit. Leveret refuses it at once."
    ),
    "test_a_malformed_frame_closes_only_its_connection[headers]": "RabbitMQ 4.2 accepts over 100 headers. Leveret has the limit of 4.3.",
    "test_frames_before_the_login_have_a_lower_limit": "RabbitMQ 4.2 has no lower frame limit before the login. Leveret has that of 4.3.",
    "test_a_header_that_amqp_cannot_carry_is_refused[value]": OVERLONG_HEADER,
    "test_a_header_that_amqp_cannot_carry_is_refused[name]": OVERLONG_HEADER,
    "test_a_subscription_id_must_not_name_a_temporary_queue": (
        "RabbitMQ refuses an `id` that begins with `/temp-queue/` as `Processing error`. Leveret's `Invalid id` names the cause."
    ),
    "test_a_deleted_queue_is_declared_again_by_the_next_subscription": STALE_DECLARATION,
    "test_an_auto_delete_queue_is_declared_again_after_unsubscribing": STALE_DECLARATION,
    "test_messages_of_the_configured_topic_exchange_have_a_topic_destination": (
        "With `default_topic_exchange`, RabbitMQ delivers `/exchange/x/k`. Leveret delivers `/topic/k`, to which the client subscribed."
    ),
    "test_an_upgrade_request_gets_its_status[plain]": NO_UPGRADE,
    "test_an_upgrade_request_gets_its_status[version]": NO_UPGRADE,
    "test_a_frame_that_is_not_utf8_is_a_binary_message": (
        "RabbitMQ sends a frame that is not UTF-8 as a text message, on which browsers disconnect. Leveret sends it as binary."
    ),
    "test_a_decimal_header_does_not_disturb_an_mqtt_subscriber": (
        "RabbitMQ's MQTT connection crashes on a message with a decimal header. Leveret delivers the message."
    ),
    "test_an_amqp_service_answers_an_mqtt_request_with_binary_correlation_data": (
        "RabbitMQ's MQTT connection crashes if `x-correlation-id` is a byte array, as pika sends it. Leveret delivers Correlation Data."
    ),
}
