"""The tests of the stream protocol that RabbitMQ 4.2 fails. Each entry has RabbitMQ's behaviour, and the reason why Leveret differs."""

MALFORMED = "RabbitMQ drops the connection without Close when a frame's fields are malformed. Leveret first sends Close with code 13."
HUGE_COUNT = "RabbitMQ ignores the count of a list or map and carries out the request. Leveret refuses a count that the frame cannot hold."
NO_FRAME_LIMIT = "RabbitMQ 4.2 does not limit incoming frames. Leveret sends Close with code 14, which bounds its memory."
NO_SIZE_LIMIT = "RabbitMQ does not apply `max_message_size` to the stream protocol. Leveret applies it to every protocol."
COMPRESSED = "RabbitMQ's AMQP consumers silently skip compressed batches. Leveret expands a batch when it arrives, so they get its records."
BAD_ARGUMENT = "RabbitMQ drops the connection when it cannot parse an argument of Create. Leveret answers with code 17."
CORRELATION_DATA = "RabbitMQ passes on MQTT's Correlation Data as binary. Leveret stores text as a correlation ID, which is a string."

DIFFERENCES = {
    "test_a_message_keeps_the_values_that_both_protocols_have[mqtt-amqp10]": CORRELATION_DATA,
    "test_a_message_keeps_the_values_that_both_protocols_have[mqtt-stream]": CORRELATION_DATA,
    "test_a_renewal_with_an_unsuitable_token_is_refused[user]": (
        "RabbitMQ refuses a renewal with another user's token with code 21. Leveret refuses every unsuitable token with code 8."
    ),
    **{
        f"test_a_malformed_frame_gets_close[{kind}]": MALFORMED
        for kind in ["offset-type", "huge-partitions", "huge-entry", "huge-batch", "no-entry"]
    },
    "test_a_malformed_frame_gets_close[huge-list]": HUGE_COUNT,
    "test_a_malformed_frame_gets_close[huge-map]": HUGE_COUNT,
    "test_an_oversized_frame_gets_close_before_its_content_arrives": NO_FRAME_LIMIT,
    "test_the_brokers_frame_max_applies_to_a_client_that_asks_for_more": NO_FRAME_LIMIT,
    "test_frames_before_open_have_a_lower_limit": "RabbitMQ 4.2 has no frame limit before Open, and 4.3 has 8 KiB. Leveret has 64 KiB.",
    "test_a_bad_batch_is_refused_and_does_not_advance_the_sequence": (
        "RabbitMQ 4.2 stores and confirms a batch that no consumer can decode. Leveret refuses it with code 17."
    ),
    "test_a_message_above_max_message_size_is_refused_alone": NO_SIZE_LIMIT,
    "test_a_batch_with_a_message_that_is_too_large_stores_nothing": NO_SIZE_LIMIT,
    "test_metadata_is_refused_without_a_permission": (
        "RabbitMQ 4.2 gives Metadata to any user of the vhost. Leveret requires a permission on the stream, as 4.3 does."
    ),
    "test_a_chunk_fits_the_clients_frame_max_unless_it_is_one_message": (
        "RabbitMQ delivers chunks as they were written, even above the client's `frame_max`. Leveret builds them to fit."
    ),
    "test_a_reader_that_retention_overtakes_goes_on_at_the_first_offset": (
        "RabbitMQ forgets a stored offset when retention removes the message at that offset. Leveret keeps it."
    ),
    "test_an_invalid_super_stream_leaves_nothing_behind[argument]": (
        "RabbitMQ answers an invalid argument of a super stream with code 15. Leveret answers with 17, as for a stream."
    ),
    "test_a_displaced_member_gets_its_turn_back_if_the_new_one_leaves_first": (
        "RabbitMQ leaves the partition without an active member if the new one leaves during the handover. Leveret activates the former."
    ),
    "test_stored_offsets_take_no_offsets_of_the_stream": (
        "RabbitMQ writes stored offsets into the stream, which leaves gaps between messages. Leveret keeps them apart."
    ),
    **{f"test_amqp_reads_the_records_of_a_batch[{codec}]": COMPRESSED for codec in ["gzip", "snappy", "lz4", "zstd"]},
    "test_amqp_reads_an_entry_that_is_not_a_message_as_its_body": (
        "RabbitMQ closes an AMQP consumer's connection at an entry that is not an AMQP 1.0 message. Leveret delivers it as a body."
    ),
    "test_the_api_needs_permissions_to_create_a_super_stream": (
        "RabbitMQ 4.2's API creates a super stream for a user without permissions in the vhost. Leveret checks each step."
    ),
    "test_a_bad_argument_is_refused[max-age-soon]": BAD_ARGUMENT,
    "test_a_bad_argument_is_refused[max-length-bytes-many]": BAD_ARGUMENT,
    "test_a_bad_argument_is_refused[max-length-bytes--1]": "RabbitMQ accepts a negative size here. Leveret refuses it, as over AMQP.",
    "test_a_bad_name_is_refused[long]": "RabbitMQ creates a stream whose name is too long for AMQP 0-9-1. Leveret allows 255 bytes.",
}
