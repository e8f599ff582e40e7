import org.eclipse.paho.client.mqttv3.*;

/** Paho for MQTT 3.1.1. */
public class Mqtt3Application extends Application implements MqttCallback {
  Sender start() throws MqttException {
    var options = new MqttConnectOptions();
    options.setCleanSession(false);
    options.setUserName(vhost + ":guest");
    options.setPassword(password.toCharArray());
    var connection = new MqttClient("tcp://" + HOST + ":" + port, queue, null);
    connection.setCallback(this);
    connection.connect(options);
    connection.subscribe(queue, 1);
    return body -> {
      connection.publish(queue, body.getBytes(), 1, false);
      report("confirmed " + body);
    };
  }

  public void messageArrived(String topic, MqttMessage message) {
    report("received " + new String(message.getPayload()));
  }

  public void connectionLost(Throwable cause) {
    report("disconnected: " + describe(cause));
  }

  public void deliveryComplete(IMqttDeliveryToken token) {}

  public static void main(String[] arguments) {
    run(arguments, new Mqtt3Application()::start);
  }
}
