import org.eclipse.paho.mqttv5.client.*;
import org.eclipse.paho.mqttv5.common.*;
import org.eclipse.paho.mqttv5.common.packet.MqttProperties;

/** Paho for MQTT 5.0. */
public class Mqtt5Application extends Application implements MqttCallback {
  Sender start() throws MqttException {
    var options = new MqttConnectionOptions();
    options.setCleanStart(false);
    options.setSessionExpiryInterval(3600L);
    options.setUserName(vhost + ":guest");
    options.setPassword(password.getBytes());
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

  public void disconnected(MqttDisconnectResponse response) {
    report("disconnected: " + response.getReturnCode() + " " + describe(response.getException()));
  }

  public void mqttErrorOccurred(MqttException error) {
    report("error: " + describe(error));
  }

  public void deliveryComplete(IMqttToken token) {}

  public void connectComplete(boolean isReconnect, String url) {}

  public void authPacketArrived(int code, MqttProperties properties) {}

  public static void main(String[] arguments) {
    run(arguments, new Mqtt5Application()::start);
  }
}
