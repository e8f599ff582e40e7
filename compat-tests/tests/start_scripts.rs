//! Start scripts and configuration management tools that were written for RabbitMQ.
