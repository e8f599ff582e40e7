// Paho for Java, MQTT 5.0: QoS 0 to 2, a retained message, a will and a resumed session. Arguments: URL, topic.
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import org.eclipse.paho.mqttv5.client.*;
import org.eclipse.paho.mqttv5.client.persist.MemoryPersistence;
import org.eclipse.paho.mqttv5.common.*;
import org.eclipse.paho.mqttv5.common.packet.MqttProperties;

public class PahoV5 implements MqttCallback {
    final BlockingQueue<String> messages = new LinkedBlockingQueue<>();

    public static void main(String[] arguments) {
        try {
            new PahoV5().run(arguments[0], arguments[1]);
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
        System.out.println("passed");
        System.exit(0);
    }

    void run(String url, String topic) throws Exception {
        var withWill = new MqttConnectionOptions();
        withWill.setWill(topic, new MqttMessage("gone".getBytes(), 1, false, new MqttProperties()));
        var publisher = new MqttClient(url, topic + "p", new MemoryPersistence());
        publisher.connect(withWill);
        publisher.publish(topic, "retained".getBytes(), 1, true);

        var persistent = new MqttConnectionOptions();
        persistent.setCleanStart(false);
        persistent.setSessionExpiryInterval(3600L);
        var subscriber = new MqttClient(url, topic, new MemoryPersistence());
        subscriber.setCallback(this);
        subscriber.connect(persistent);
        subscriber.subscribe(topic, 2);
        expect("retained 1 true");
        for (int qos = 2; qos >= 0; qos--) {
            publisher.publish(topic, "live".getBytes(), qos, false);
            expect("live " + qos + " false");
        }
        subscriber.disconnect();

        publisher.publish(topic, "offline".getBytes(), 2, false);
        if (!subscriber.connectWithResult(persistent).getSessionPresent()) {
            throw new IllegalStateException("the session is lost");
        }
        expect("offline 2 false");
        publisher.disconnectForcibly(0, 1, false);
        expect("gone 1 false");
    }

    void expect(String expected) throws InterruptedException {
        String received = messages.take();
        if (!received.equals(expected)) {
            throw new IllegalStateException("expected " + expected + ", but received " + received);
        }
    }

    public void messageArrived(String topic, MqttMessage message) {
        messages.add(new String(message.getPayload()) + " " + message.getQos() + " " + message.isRetained());
    }

    public void mqttErrorOccurred(MqttException error) {
        messages.add(error.toString());
    }

    public void disconnected(MqttDisconnectResponse response) {}

    public void deliveryComplete(IMqttToken token) {}

    public void connectComplete(boolean isReconnect, String url) {}

    public void authPacketArrived(int code, MqttProperties properties) {}
}
